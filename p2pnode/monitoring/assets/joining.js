// Draws a report's answer to "was it worth joining?".
"use strict";

function drawJoining(into, worth) {
  if (!worth) return;
  const { element, percent, number } = Draw;
  const accuracy = worth.measure === "accuracy";
  const shown = (value) => (accuracy ? percent(value, 1) : number(value, 4));
  const signed = (value) => (value < 0 ? "−" : "+") + (accuracy ? Math.abs(100 * value).toFixed(1) : number(Math.abs(value), 3));
  const nameOf = (site) => (site.table ? `${site.table} (${site.name})` : site.name);
  const rowsOf = ({ overall, classes }) => [["all", overall], ...Object.entries(classes).map(([name, one]) => [`class ${name}`, one])];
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
    return interval[0] > 0 === accuracy ? "good" : "banned";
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

  function section(site) {
    const { comparison, samples } = site;
    const part = element("article", undefined, state(comparison.overall));
    const pooled = site.pooled === undefined ? "" : ` The pooled model has ${shown(site.pooled)} here.`;
    part.append(
      element("h3", nameOf(site)),
      element("p", comparison.summary, "state"),
      element("p", `It has ${samples.has} samples, trains on ${samples.trains_on} and tests on ${samples.tests_on}.${pooled}`, "note"),
      table(nameOf(site), ["test samples", "number", "alone", "joined", "change", "95 % interval", accuracy ? "← worse, better →" : "← better, worse →"],
        rowsOf(comparison).map(([name, one]) => [
          name, String(one.samples), shown(one.alone), shown(one.joined), signed(one.joined - one.alone), one.interval?.map(signed).join(" to ") ?? "–", bar(one),
        ])),
      ...site.data_notes.map((note) => element("p", `Note: ${note}`, "note")),
    );
    return part;
  }

  into.hidden = false;
  into.append(element("p", `The ${worth.measure} of the network’s model, beside that of a model that the site trained alone for as many steps. An interval that contains 0 shows no difference.`));
  if (worth.all) {
    const heading = `On the ${worth.all.samples} test rows of all sites`;
    const list = element("dl");
    Draw.list(list, [
      ["joined", shown(worth.all.joined)], ["pooled in one place", shown(worth.all.pooled)],
      ...worth.sites.map((site) => [`${site.name} alone`, shown(site.alone_on_all)]),
    ]);
    into.append(element("h3", heading), list);
  }
  into.append(...worth.sites.map(section));
}
