// Draws the members' scores of the common model, for the page and the report.
"use strict";

// The scored rounds, the latest with claims, and the names of the sites and the measures.
function readScores(scores, me, members) {
  const entries = [...scores?.rounds ?? [], ...scores?.final ? [scores.final] : []];
  const last = entries.findLast((entry) => entry.all) ?? entries.at(-1);
  if (!last) return {};
  const ofSites = (entry) => ({ ...entry.own && { [me]: entry.own }, ...entry.sites });
  // Peers choose the names, and every object inherits some, such as "constructor".
  const metricOf = (score, name) => (score && Object.hasOwn(score.metrics, name) ? score.metrics[name] : null);
  const valueOf = (score, measure) => (measure === "loss" ? score?.loss : metricOf(score, measure)) ?? null;
  const names = [...new Set([...members, ...entries.flatMap((entry) => Object.keys(ofSites(entry)))])];
  const measures = [...new Set(["loss", ...[last.all, ...Object.values(ofSites(last))].flatMap((score) => Object.keys(score?.metrics ?? {}))])];
  return { entries, last, ofSites, valueOf, names, measures };
}

function drawScores(section, scores, me, members = [], missed = [], named = (name) => name) {
  const { last, ofSites, valueOf, names, measures } = readScores(scores, me, members);
  section.hidden = !last;
  if (!last) return;
  const { number, percent } = Draw;
  const shown = (score, measure) => (measure === "accuracy" ? percent(valueOf(score, measure), 1) : number(valueOf(score, measure)));
  const [words, table, charts, note] = ["p", "table", ".pair", ".note"].map((selector) => section.querySelector(selector));

  const isFinal = last === scores.final;
  const model = isFinal ? "The final model" : `The common model after round ${last.round}`;
  const best = scores.best ? ` The best round ${isFinal ? "was" : "so far is"} ${scores.best.round}.` : "";
  const stopped = scores.stopped_after === null || scores.stopped_after === undefined ? "" : ` The network stopped early, after round ${scores.stopped_after + 1}.`;
  words.textContent = `${model}, as ${last.all ? "each site measured it on its own data" : "this site measured it"}.${best}${stopped}`;

  const row = (label, score) => [label, String(score?.samples ?? "–"), ...measures.map((measure) => shown(score, measure))];
  const label = (name, score) => {
    const isLeftOut = name === scores.left_out?.member;
    const remarks = [name === me && "this site", isLeftOut && "left out", !score && !isLeftOut && "no score", score && !isLeftOut && !(name in last.sites) && "not shared", score?.held_out === false && "on its training data"].filter(Boolean);
    return remarks.length ? `${named(name)} (${remarks.join(", ")})` : named(name);
  };
  const sites = names.map((name) => [name, ofSites(last)[name]]).filter(([, score]) => score || last.all);
  Draw.table(table, ["site", "samples", ...measures], [...last.all ? [row("all sites", last.all)] : [], ...sites.map(([name, score]) => row(label(name, score), score))]);
  table.classList.toggle("summed", Boolean(last.all));

  const claims = last.all ? "Each score is a signed claim, which nobody else can check. The figure for all sites is their mean, weighted by samples, so one false claim can move it. " : "";
  note.textContent = claims + (scores.best?.note ? `${scores.best.note.replace(/^./, (first) => first.toUpperCase()).replace(/\.?$/, ".")}` : "");
  drawScoreCurves(charts, scores, me, members, { kept: scores.best?.round, missed }, named);
}

// marks: as in Draw.curves. named: gives the name under which a member is shown.
function drawScoreCurves(charts, scores, me, members, marks, named) {
  const { entries, ofSites, valueOf, names, measures } = readScores(scores, me, members);
  const points = (pick, measure) => entries.filter((entry) => !(scores.best && entry === scores.final)).map((entry) => [entry.round, valueOf(pick(entry), measure)]).filter(([, value]) => value !== null);
  charts.hidden = scores.rounds.length < 2;
  [...charts.children].forEach((chart, place) => {
    const measure = place ? ["accuracy", ...measures.slice(1)].find((one) => measures.includes(one)) : "loss";
    chart.hidden = !measure;
    if (charts.hidden || !measure) return;
    const series = [...names.map((name) => ({ name: named(name), points: points((entry) => ofSites(entry)[name], measure) })), { name: "all sites", strong: true, marked: true, points: points((entry) => entry.all, measure) }];
    Draw.curves(chart, series.filter((one) => one.points.length), measure, place ? {} : { rangemode: "tozero" }, true, "round", marks);
  });
}
