// Draws the report of a testnet, an experiment or a site.
"use strict";

(() => {
  const at = (id) => document.getElementById(id);
  const data = JSON.parse(at("data").textContent);
  const { percent, number } = Draw;
  const named = (member) => (Object.hasOwn(data.study.sites, member) ? data.study.sites[member] : member);

  // A testnet.

  const histories = new Map(Object.entries(data.histories ?? {}).map(([name, history]) => {
    const known = Draw.history();
    Draw.merge(known, history);
    return [name, known];
  }));

  function testnet() {
    const { summary } = data;
    const byzantine = summary.byzantine ? `${summary.byzantine} Byzantine (${summary.attack})` : "all honest";
    at("setting").textContent = `${summary.recipe} on ${summary.task}: ${summary.nodes} nodes, ${byzantine}, f = ${summary.f}; `
      + summary.exchanges.map((one) => `${one.what} by ${one.rule} over ${one.broadcast}`).join(", then ");
    Draw.list(at("result"), [
      ["accuracy, at least", percent(summary.accuracy_min, 1)], ["accuracy, mean", percent(summary.accuracy_mean, 1)],
      ["disagreement", number(summary.disagreement)], ["steps", String(summary.steps)],
      ["steps per second", number(summary.steps_per_second)], ["seconds", number(summary.seconds)], ["seed", String(summary.seed)],
    ]);
    const mib = (bytes) => number(bytes === null ? null : bytes / 2 ** 20, 3);
    // Most runs have too few evaluations for a verdict on Goodhart's law.
    const helps = (node) => ({ healthy: "yes", weak: "less and less", strong: "no, it hurts" })[data.histories[node.name]?.goodhart?.verdict];
    const [unit, keptBy] = [summary.scores ? "round" : "step", new Map(Object.entries(data.kept))];
    const after = ({ name }) => (keptBy.has(name) ? ` after ${unit} ${keptBy.get(name)}` : "");
    const judged = summary.honest.some(helps);
    Draw.table(at("rows"), ["node", "accuracy", "loss", "steps", ...judged ? ["does a lower training loss still help?"] : []], summary.honest.map((node) => [
      named(node.name), percent(node.accuracy, 1) + after(node), number(node.loss) + after(node), String(node.steps), ...judged ? [helps(node) ?? "–"] : [],
    ]));
    Draw.table(at("processes"), ["node", "MiB out", "MiB in", "MiB peak", "exit code"], summary.honest.map((node) => [
      node.name, mib(node.bytes_sent), mib(node.bytes_received), number(node.peak_rss_mib), String(node.exit ?? "–"),
    ]));
    const marks = { kept: new Set(keptBy.values()).size === 1 ? [...keptBy.values()][0] : null };
    Draw.curves(at("loss"), Draw.evaluations([...histories], "loss"), "loss", { rangemode: "tozero" }, undefined, unit, marks);
    Draw.curves(at("accuracy"), Draw.evaluations([...histories], "accuracy"), "accuracy", { range: [0, 1.02] }, undefined, unit, marks);
    const [{ about } = {}] = histories.values();
    if (at("scores")) drawScoreCurves(at("scores").querySelector(".pair"), about.scores, about.name, about.members, marks, named);
    Draw.evidence(at("evidence"), proofs(), []);
    if (at("observer").options.length === 0) Draw.options(at("observer"), [...histories.keys()].map((name) => [name, name]));
    if (histories.size) observed();
  }

  // One proof for each accused member, with all nodes that store one.
  function proofs() {
    const held = new Map();
    for (const [name, known] of histories) {
      for (const proof of known.about.evidence) {
        if (!held.has(proof.accused)) held.set(proof.accused, { ...proof, holders: [] });
        held.get(proof.accused).holders.push(name);
      }
    }
    return [...held.values()];
  }

  function observed() {
    const from = histories.get(at("observer").value);
    if (at("exchange").options.length === 0) Draw.options(at("exchange"), from.about.exchanges.map((one, i) => [String(i), `${i + 1}: ${one.what} by ${one.rule}`]));
    const exchange = Number(at("exchange").value);
    at("choices").hidden = false;
    for (const kind of ["distance", "excluded"]) Draw.heatSection(kind, from, exchange, 0);
    Draw.timeSection(from, 0);
    Draw.fitTables();
  }

  // An experiment.

  function experiment() {
    at("setting").textContent = Object.entries(data.setting).map(([name, value]) => `${name} ${value}`).join(", ");
    const spread = (pair) => (pair ? percent(pair[0], 1) + (pair[1] === null ? "" : ` ± ${(100 * pair[1]).toFixed(1)}`) : "–");
    const digits = (pair) => (pair ? number(pair[0], 4) + (pair[1] === null ? "" : ` ± ${number(pair[1], 2)}`) : "–");
    Draw.table(at("rows"), ["setting", data.across || "other settings", "seeds", "failed", "mean", "worst", "loss", "diameter", "reached"], data.cells.map((cell) => [
      cell.down || "–", cell.column || "–", String(cell.seeds), String(cell.failed),
      ...[cell.mean, cell.worst].map(cell.metric === "accuracy" ? spread : digits),
      digits(cell.loss), digits(cell.honest_diameter), spread(cell.reached),
    ]), [1]);
    Draw.grid(at("map"), data.cells, data.across);
    const learned = data.cells.filter((cell) => cell.curves.some((curve) => curve.length));
    Draw.multiples(at("courses"), [...new Set(learned.map((cell) => cell.column))].map((column) => [
      [data.across, column].filter(Boolean).join(" "),
      learned.filter((cell) => cell.column === column).map((cell) => ({ name: cell.down || "all", points: course(cell.curves) })),
    ]), "accuracy", { range: [0, 1.02] });
  }

  // Mean accuracy over the seeds, at the steps that all of them have.
  function course(curves) {
    const [first, ...others] = curves.map((curve) => new Map(curve.map(([step, mean]) => [step, mean])));
    return [...first.keys()].filter((step) => others.every((one) => one.has(step)))
      .map((step) => [step, [first, ...others].reduce((sum, one) => sum + one.get(step), 0) / curves.length]);
  }

  function draw() {
    if (data.kind === "testnet") testnet();
    else if (data.kind === "experiment") experiment();
    else drawSite(data.title, data.site, named);
    Draw.fitTables();
  }

  for (const part of document.querySelectorAll("[data-for]")) part.hidden = !part.dataset.for.split(" ").includes(data.kind);
  drawJoining(at("joining"), data.joining ?? data.summary?.joining, data.study);
  at("observer").addEventListener("change", observed);
  at("exchange").addEventListener("change", observed);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
  draw();
})();
