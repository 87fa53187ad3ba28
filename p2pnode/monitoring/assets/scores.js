// Draws the curves of the members' scores of the common model, for the page and the report.
"use strict";

// The scored rounds, and the names of the sites and the measures.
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
  return { entries, ofSites, valueOf, names, measures };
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
