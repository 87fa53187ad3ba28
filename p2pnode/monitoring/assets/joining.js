// Draws a report's answer to "was it worth joining?".
"use strict";

function drawJoining(into, worth, study) {
  if (!worth) return;
  const { element, percent, number } = Draw;
  const accuracy = worth.measure === "accuracy";
  const higherIsBetter = accuracy || worth.measure === "C-index";
  const shown = (value) => (accuracy ? percent(value, 1) : number(value, 4));
  const signed = (value) => (value < 0 ? "−" : "+") + (accuracy ? Math.abs(100 * value).toFixed(1) : number(Math.abs(value), 3));
  const nameOf = (site) => (Object.hasOwn(study.sites, site.name) ? study.sites[site.name] : site.name);
  const outcome = (name, otherwise) => (Object.hasOwn(study.outcomes, name) ? study.outcomes[name] : otherwise);
  const fixed = (value) => value?.toFixed(3) ?? "–";
  const signedFixed = (value) => (value < 0 ? "−" : "+") + fixed(Math.abs(value));
  // The accuracy on the rows of one class is its sensitivity. For the first of two classes, it is the specificity.
  const recall = (name) => `${name === study.negative ? "specificity" : "sensitivity"}: ${outcome(name, `class ${name}`)}`;
  const rowsOf = ({ overall, classes }) => [[worth.measure, overall], ...Object.entries(classes).map(([name, one]) => [recall(name), one])];
  const reach = Math.max(1e-12, ...worth.sites.flatMap((site) => rowsOf(site.comparison).flatMap(([, one]) => [one.joined - one.alone, ...one.interval ?? []].map(Math.abs))));

  function table(label, head, rows) {
    const [frame, made] = [element("div", undefined, "scroll"), element("table")];
    Object.assign(frame, { tabIndex: 0, role: "region", ariaLabel: label });
    Draw.table(made, head, rows);
    frame.append(made);
    return frame;
  }

  function state({ interval }) {
    if (!interval || interval[0] * interval[1] <= 0) return "late";
    return interval[0] > 0 === higherIsBetter ? "good" : "banned";
  }

  // The interval as a bar around the line of no change. All bars have one scale.
  function bar(one) {
    const [frame, line, dot] = [element("div", undefined, "interval"), element("i"), element("b")];
    const at = (value) => 50 + (48 * value) / reach;
    const [low, high] = one.interval ?? [0, 0];
    Object.assign(line.style, { left: `${at(low)}%`, width: `${at(high) - at(low)}%` });
    dot.style.left = `${at(one.joined - one.alone)}%`;
    frame.classList.add(state(one));
    frame.append(line, dot);
    return frame;
  }

  const advice = (lines) => (lines ?? []).map((line) => element("p", `Advice: ${line}.`, "note"));

  function guessing({ guessing: score }) {
    if (score == null) return [];
    return [element("p", `Always guessing the ${{ accuracy: "commonest class", deviance: "mean rate" }[worth.measure] ?? "median"} has the ${worth.measure} ${shown(score)}.`, "note")];
  }

  function models({ models: both }, where) {
    if (!both) return [];
    return [element("p", `${where}, the linear model has the ${both.measure} ${fixed(both.linear)}, and the MLP ${fixed(both.mlp)}.`, "note")];
  }

  // Observed against predicted, for groups of test rows. A calibrated model's points lie on the diagonal.
  function curve(groups) {
    const drawn = (tag, attributes, text = "") => {
      const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
      for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
      made.textContent = text;
      return made;
    };
    const values = groups.flatMap((one) => [one.predicted, one.observed]);
    const [low, high] = [accuracy ? 0 : Math.min(...values), Math.max(...values)];
    const along = (value) => (200 * (value - low)) / (high - low || 1);
    const plot = drawn("svg", { viewBox: "-60 -10 290 255", width: 320, role: "img", "aria-label": "Observed against predicted; the table has the same data", fill: "currentColor", "font-size": 11 });
    plot.append(
      drawn("path", { d: "M0 0V200H200", fill: "none", stroke: "currentColor" }),
      drawn("path", { d: "M0 200L200 0", stroke: "currentColor", "stroke-dasharray": "4 4", opacity: 0.5 }),
      ...groups.map((one) => drawn("circle", { cx: along(one.predicted), cy: 200 - along(one.observed), r: 4 })),
      ...[low, high].flatMap((end) => [
        drawn("text", { x: along(end), y: 218, "text-anchor": "middle" }, shown(end)),
        drawn("text", { x: -8, y: 204 - along(end), "text-anchor": "end" }, shown(end)),
      ]),
      drawn("text", { x: 100, y: 232, "text-anchor": "middle" }, "predicted"),
      drawn("text", { transform: "translate(-24 100) rotate(-90)", "text-anchor": "middle" }, "observed"),
    );
    return plot;
  }

  function calibration({ calibration: found }, whole) {
    if (!found) return [];
    const slope = found.slope === null ? "" : ` The slope is ${found.slope.toFixed(2)}; 1 is right, and less means too extreme predictions.`;
    const line = element("p", `Calibration of ${found.of}: ${shown(found.overall.predicted)} predicted, ${shown(found.overall.observed)} observed.${slope}`, "note");
    if (!whole || found.groups.length < 2) return [line];
    const pair = element("div", undefined, "pair");
    pair.append(curve(found.groups), table("Calibration", ["group, by prediction", "test rows", "predicted", "observed"],
      found.groups.map((one, i) => [String(i + 1), String(one.samples), shown(one.predicted), shown(one.observed)])));
    return [line, pair];
  }

  // What `predict` does to the cells before it applies the coefficients. Results of earlier releases do not have it.
  function preparation(terms, digits) {
    const prepared = terms.filter((one) => one.of === terms[0].of && (one.clip || one.missing?.length));
    if (!prepared.length) return [];
    const texts = (codes) => codes.map((code) => code || "an empty cell").join(", ") || "–";
    return [
      element("p", "To predict, fill in each missing number, and clip any that lies too far from that fill value. These wide limits only guard against wrong cells. A missing value also adds its column’s term “missing”, if there is one.", "note"),
      table("Clipping and filling", ["column", "fill with", "clip at this distance from it", "means missing", "means 0"],
        prepared.map((one) => [one.column, ...[one.fill, one.clip && (one.clip[1] - one.clip[0]) / 2].map((value) => number(value, digits)), texts(one.missing), texts(one.zero)])),
    ];
  }

  function coefficients(terms) {
    if (!terms?.length) return [];
    // A column that lies far from 0, such as a year, needs more digits, because its term and the intercept cancel.
    const offsets = terms.filter(({ clip }) => clip && clip[1] > clip[0]).map(({ clip: [low, high] }) => Math.abs(low + high) / (high - low));
    const digits = 6 + Math.floor(Math.log10(Math.max(1, ...offsets)));
    const unit = {
      accuracy: "Each adds to the log-odds of its class against the first class.",
      "C-index": "Each adds to the logarithm of the hazard. The intercept only sets the reference: a patient with the fill value of each number, and the first category of each other column.",
      deviance: "Each adds to the logarithm of the rate.",
    }[worth.measure] ?? "Each adds to the prediction.";
    const caveat = study.has_estimates ? "They are not the study’s estimates, and are only for computing predictions: the model is another fit, of the training rows alone." : "They are no estimates of effects, and are only for computing predictions.";
    const filled = new Set(terms.filter((one) => one.clip).map((one) => one.column));
    const label = (one) => (filled.has(one.column) && !one.clip ? `${one.column} missing` : one.term);
    const gaps = terms.some((one) => one.undetermined);
    const formula = element("details");
    formula.open = !study.has_estimates;
    formula.append(
      element("summary", "Coefficients of the prediction model"),
      element("p", `They are in the columns’ own units. ${unit} ${caveat}`, "note"),
      table("Coefficients", ["term", "outcome", "coefficient", ...(gaps ? ["remark"] : [])],
        terms.map((one) => [label(one), outcome(one.of, one.of), number(one.value, digits), ...(gaps ? [one.undetermined ? "no estimate" : ""] : [])])),
      ...preparation(terms, digits),
    );
    return [formula];
  }

  function measures(site) {
    const rows = Object.entries(site.comparison.measures ?? {}).map(([name, one]) => [
      name, fixed(one.alone), fixed(one.joined), signedFixed(one.joined - one.alone), one.interval?.map(signedFixed).join(" to ") ?? "–",
    ]);
    return rows.length ? [table(`${nameOf(site)}: measures`, ["measure", "alone", "joined", "change", "95 % interval"], rows)] : [];
  }

  function section(site) {
    const { comparison, samples } = site;
    const part = element("article", undefined, { helped: "good", hurt: "banned" }[comparison.verdict] ?? "late");
    const pooled = site.pooled === undefined ? "" : ` The pooled model has the ${worth.measure} ${shown(site.pooled)} here.`;
    part.append(
      element("h3", nameOf(site)),
      element("p", comparison.summary, "state"),
      element("p", `It has ${samples.has} samples, trains on ${samples.trains_on} and tests on ${samples.tests_on}.${pooled}`, "note"),
      ...measures(site),
      table(nameOf(site), ["measure", "test samples", "alone", "joined", "change", "95 % interval", higherIsBetter ? "← worse, better →" : "← better, worse →"],
        rowsOf(comparison).map(([name, one]) => [
          name, String(one.samples), shown(one.alone), shown(one.joined), signed(one.joined - one.alone), one.interval?.map(signed).join(" to ") ?? "–", bar(one),
        ])),
      ...guessing(comparison), ...calibration(comparison, !worth.all), ...models(comparison, "At this site"), ...advice(comparison.advice),
      ...site.data_notes.map((note) => element("p", `Note: ${note}`, "note")),
    );
    return part;
  }

  into.hidden = false;
  const risks = worth.sites.some((site) => site.comparison.measures?.["Brier score"]);
  const basis = risks ? " The answer rests on the AUC, which is 0.5 for guessing and 1 at best, and on the Brier score, the mean squared error of the risks." : {
    "C-index": " The C-index is the share of pairs of a site’s patients in which the one with the earlier event has the higher hazard. It is 0.5 for guessing.",
    deviance: " The deviance measures how far the counts lie from their predictions. Lower is better.",
  }[worth.measure] ?? "";
  into.append(element("p", `The network’s model, beside a model that the site trained alone for as many steps. An interval that contains 0 shows no difference.${basis}`));
  if (worth.all) {
    const withInterval = ({ joined, interval }, form) => form(joined) + (interval ? ` (${interval.map(form).join(" to ")})` : "");
    const heading = `On the ${worth.all.samples} test rows of all sites`;
    into.append(
      element("h3", heading),
      table(heading, ["measure", "joined (95 % CI)", "pooled in one place", ...worth.sites.map((site) => `${nameOf(site)} alone`)], [
        ...Object.entries(worth.all.measures ?? {}).map(([name, one]) => [name, withInterval(one, fixed), ...[one.pooled, ...one.alone].map(fixed)]),
        [worth.measure, withInterval(worth.all, shown), ...[worth.all.pooled, ...worth.sites.map((site) => site.alone_on_all)].map(shown)],
      ]),
      ...guessing(worth.all), ...models(worth.all, "Pooled"), ...advice(worth.all.advice), ...calibration(worth.all, true),
    );
  }
  into.append(...worth.sites.map(section), ...coefficients(worth.sites[0].comparison.coefficients));
}
