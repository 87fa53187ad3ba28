// Drawing functions of the page and the report. Names and other texts from peers are never markup.
"use strict";

const Draw = (() => {
  const LINES = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9"]; // Okabe-Ito palette
  const PHASES = [...LINES, "#999999", "#44aa99", "#aa4499", "#117733"]; // and Tol's
  const RECENT = 10; // steps that determine a peer's state
  const FAR = 3; // times the median: end of the colour scale
  const TABLE_STEPS = 12;
  const STEPS_MAX = 4000;
  const CROWD = 16; // more members get smaller marks, and no legend of their curves
  const STATES = {
    good: ["✓", "in step"],
    late: ["…", "late"],
    silent: ["–", "silent"],
    away: ["○", "not connected"],
    unusual: ["?", "stands out"],
    accused: ["!", "faulty"],
    banned: ["✕", "banned"],
  };
  const SVG = "http://www.w3.org/2000/svg";

  // Elements.

  function element(tag, text, ...classes) {
    const made = document.createElement(tag);
    if (text !== undefined) made.textContent = text;
    made.classList.add(...classes);
    return made;
  }

  function shape(tag, attributes, text) {
    const made = document.createElementNS(SVG, tag);
    for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
    if (text !== undefined) made.textContent = text;
    return made;
  }

  // rows: lists of texts or elements, each starting with its heading. words: columns of text.
  function table(into, head, rows, words = []) {
    const line = element("tr");
    head.forEach((text, column) => {
      const cell = element("th", text);
      cell.scope = "col";
      if (words.includes(column)) cell.classList.add("words");
      line.append(cell);
    });
    const top = element("thead");
    top.append(line);
    const body = element("tbody");
    for (const row of rows) {
      const made = element("tr");
      row.forEach((content, column) => {
        const cell = element(column ? "td" : "th");
        if (!column) cell.scope = "row";
        if (words.includes(column)) cell.classList.add("words");
        cell.append(content);
        made.append(cell);
      });
      body.append(made);
    }
    into.replaceChildren(top, body);
  }

  // Turns each table that is wider than its place into a list, so that nothing is cut off.
  function fitTables() {
    for (const one of document.querySelectorAll(".scroll > table")) {
      one.classList.remove("stacked");
      one.classList.toggle("stacked", one.offsetWidth > one.parentElement.clientWidth + 1);
      if (!one.classList.contains("stacked")) continue;
      for (const cell of one.querySelectorAll("td")) {
        cell.dataset.column = one.tHead.rows[0].cells[cell.cellIndex].textContent;
        cell.classList.toggle("empty", !cell.firstElementChild && ["", "–"].includes(cell.textContent));
      }
    }
  }
  addEventListener("resize", fitTables);
  addEventListener("toggle", fitTables, true);

  // Whether an element must be drawn anew for these values. Drawing would end the reader's selection.
  const drawnWith = new WeakMap();
  function isOutdated(into, values) {
    const [before, now] = [drawnWith.get(into), JSON.stringify(values)];
    drawnWith.set(into, now);
    return before !== now;
  }

  // Offer these [value, text] pairs, keep the choice if possible, and hide the control if there is no choice.
  function options(select, wanted) {
    const chosen = select.value;
    if ([...select.options].map((one) => one.textContent).join("\n") !== wanted.map((one) => one[1]).join("\n")) {
      select.replaceChildren(...wanted.map(([value, text]) => { const one = element("option", text); one.value = value; return one; }));
      if (wanted.some(([value]) => value === chosen)) select.value = chosen;
    }
    select.closest("label").hidden = wanted.length < 2;
  }

  // A message of the terminal. Its commands become code, and keep the reader's selection while figures around them change.
  function write(into, text) {
    const parts = text.split("`");
    if (into.children.length !== parts.length) into.replaceChildren(...parts.map((_, i) => element(i % 2 ? "code" : "span")));
    parts.forEach((part, i) => { if (into.children[i].textContent !== part) into.children[i].textContent = part; });
  }

  // pairs: of a term and a message or an element.
  function list(into, pairs) {
    if (isOutdated(into, pairs.map(([term]) => term))) {
      into.replaceChildren(...pairs.map(([term]) => {
        const pair = element("div");
        pair.append(element("dt", term), element("dd"));
        return pair;
      }));
    }
    pairs.forEach(([, content], i) => (typeof content === "string" ? write(into.children[i].lastChild, content) : into.children[i].lastChild.replaceChildren(content)));
  }

  // Numbers.

  const number = (value, digits = 3) => (value === null || value === undefined ? "–" : Number(value.toPrecision(digits)).toString());
  const percent = (value, digits = 0) => (value === null || value === undefined ? "–" : `${(100 * value).toFixed(digits)} %`);
  const times = (value) => (value === null || value === undefined ? "–" : `${value < 1e4 ? value.toFixed(2) : value.toExponential(0)} ×`);
  const counted = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;
  const few = (names, most = 4) => (names.length > most ? `${names.slice(0, most - 1).join(", ")} and ${names.length - most + 1} more` : names.join(", "));
  const lines = () => [...LINES, dark() ? "#f0e442" : "#882255"];
  const mean = (values) => (values.length ? values.reduce((sum, value) => sum + value, 0) / values.length : null);

  // A node's history, received in parts.

  function history() {
    return { about: null, steps: new Map(), measured: new Map(), next: 0 };
  }

  function merge(into, update) {
    into.about = update;
    for (const step of update.steps) into.steps.set(step.step, step);
    for (const one of update.measured) into.measured.set(one.step, one);
    for (const step of into.steps.keys()) {
      if (into.steps.size <= STEPS_MAX) break;
      into.steps.delete(step);
    }
    const last = update.steps.length ? update.steps[update.steps.length - 1].step : into.next;
    into.next = Math.max(0, last - update.revised + 1);
  }

  function stepsOf(from, span) {
    const steps = [...from.steps.values()].sort((one, other) => one.step - other.step);
    return span ? steps.slice(-span) : steps;
  }

  // Member i in one exchange of a step: its distance and excluded share, or the reason why they are unknown.
  function cell(step, exchange, i) {
    const view = step.exchanges[exchange];
    if (!view) return { why: "no data" };
    if (view.distance[i] === null && view.absent.includes(i)) return { why: "missing" };
    if (view.distance[i] === null && view.late.includes(i)) return { why: "late" };
    if (view.looked === false) return { why: "not examined" };
    const distance = view.distance[i] ?? Infinity;
    const ratio = view.scale ? distance / view.scale : distance ? Infinity : 1;
    return { distance, ratio, excluded: view.excluded[i], usual: view.usual };
  }

  // The members as one node sees them.
  function peers(from, status, exchange) {
    const steps = stepsOf(from, RECENT);
    const examined = examinedOf(stepsOf(from, 0), exchange).slice(-RECENT);
    const proven = new Set((from.about.evidence ?? []).map((proof) => proof.accused));
    const counts = status.aggregated && Object.values(status.aggregated);
    const aggregations = counts ? Math.max(status.steps_taken ?? 0, ...counts) : 0;
    return from.about.members.map((name, i) => {
      const cells = steps.map((step) => cell(step, exchange, i)).filter((one) => one.why !== "no data");
      const aggregated = examined.map((step) => cell(step, exchange, i)).filter((one) => !one.why);
      const onTime = cells.filter((one) => !one.why || one.why === "not examined").length;
      const absent = cells.filter((one) => one.why === "missing").length;
      const late = cells.filter((one) => one.why === "late").length;
      const faults = (status.faults ?? []).filter((row) => row.peer === name);
      const waited = (status.late ?? []).find((row) => row.peer === name);
      const me = name === from.about.name;
      const account = status.account?.members.find((one) => one.name === name);
      let state = "good";
      if (me) state = "me";
      else if ((status.banned ?? []).includes(name)) state = "banned";
      else if (proven.has(name) || faults.length) state = "accused";
      else if (status.connected && !status.connected.includes(name)) state = "away";
      else if (cells.length > 2 && absent === cells.length) state = "silent";
      else if (account?.stands_out.length) state = "unusual";
      else if (waited || late + absent > cells.length / 2) state = "late";
      return {
        name, me, state, faults, proven: proven.has(name),
        onTime: cells.length ? onTime / cells.length : null,
        counted: aggregations ? (status.aggregated[name] ?? 0) / aggregations : null,
        ratio: mean(aggregated.map((one) => one.ratio)),
        pull: account?.pull,
      };
    });
  }

  const stateWords = (peer) => (peer.me ? "this node" : peer.proven ? "equivocated, proven" : STATES[peer.state][1]);

  function peerTable(into, known, byzantine = {}) {
    const rows = known.map((peer) => {
      const name = element("span", byzantine[peer.name] ? `${peer.name} (Byzantine)` : peer.name);
      const state = element("span", `${peer.me ? "●" : STATES[peer.state][0]} ${stateWords(peer)}`, "state", peer.state);
      const remarks = peer.faults.map((row) => `${row.fault} (${row.count})`);
      const onTime = percent(peer.onTime) + (peer.counted === null ? "" : ` (${percent(peer.counted)})`);
      return [name, state, onTime, times(peer.ratio), percent(peer.pull), remarks.join(", ") || "–"];
    });
    table(into, ["peer", "state", "on time (in all)", "distance", "pull", "remarks"], rows, [1, 5]);
  }

  // The headlines, in the order that the server gives them.

  function headlines(into, found) {
    if (isOutdated(into, found.map((one) => one.kind))) {
      const known = new Map([...into.children].map((part) => [part.className, part]));
      into.replaceChildren(...found.map((one) => known.get(one.kind) ?? element("article", undefined, ...one.kind.split(" "))));
    }
    found.forEach((one, i) => {
      const part = into.children[i];
      // The figures in a text change all the time, and must not undo the selection of a command below it.
      if (isOutdated(part, [one.proofs, one.remedy])) part.replaceChildren(element("h2"), ...proofsOf(one.proofs), ...remedyOf(one));
      write(part.firstChild, headlineWords(one));
    });
  }

  function remedyOf({ remedy }) {
    if (!remedy) return [];
    const made = element("p");
    write(made, `Remedy: ${remedy}`);
    return [made];
  }

  const headlineWords = ({ kind, text }) => `${kind[0].toUpperCase()}${kind.slice(1)}: ${text}`;

  function proofsOf([first, ...others]) {
    const described = (proof) => {
      const made = element("dl");
      list(made, [["proof", element("code", proof.file)], ["verify", element("code", proof.check)]]);
      return others.length ? [element("h3", `${proof.accused} signed two vectors for step ${proof.step}`), made] : [made];
    };
    if (!others.length) return first ? described(first) : [];
    const rest = element("details");
    rest.append(element("summary", counted(others.length, "more proof")), ...others.flatMap(described));
    return [...described(first), rest];
  }

  // links: pairs of connected peers, other than the observer's own links.
  function graph(svg, known, links = []) {
    const size = Math.min(1, 22 / known.length, Math.max(0.6, 14 / known.length));
    const crowded = known.length > CROWD;
    const place = new Map(known.map((peer, i) => {
      const angle = (2 * Math.PI * i) / known.length - Math.PI / 2;
      return [peer.name, [220 + 150 * Math.cos(angle), 190 + 145 * Math.sin(angle), Math.cos(angle), Math.sin(angle)]];
    }));
    const line = (one, other, kind) => {
      const [[x1, y1], [x2, y2]] = [place.get(one), place.get(other)];
      return shape("line", { x1, y1, x2, y2, class: kind });
    };
    const title = svg.querySelector("title");
    title.textContent = `${known.map((peer) => `${peer.name} ${stateWords(peer)}`).join("; ")}.`;
    const drawn = links.filter(([one, other]) => !crowded && place.has(one) && place.has(other)).map(([one, other]) => line(one, other, "link"));
    const me = known.find((peer) => peer.me);
    if (me) drawn.push(...known.filter((peer) => !peer.me).map((peer) => line(me.name, peer.name, peer.state)));
    for (const peer of known) {
      const [x, y, across, down] = place.get(peer.name);
      const anchor = Math.abs(across) < 0.2 ? "middle" : across > 0 ? "start" : "end";
      const [left, top] = [x + (17 * size + 7) * across, y + (17 * size + (crowded ? 7 : 12)) * down];
      const spoke = { "text-anchor": across > 0 ? "start" : "end", transform: `rotate(${(Math.atan(down / across) * 180) / Math.PI} ${left} ${top})` };
      const group = shape("g", { class: peer.state });
      group.append(
        shape("circle", { cx: x, cy: y, r: 17 * size }),
        shape("text", { x, y, class: "sign" }, peer.me ? "●" : STATES[peer.state][0]),
        shape("text", { x: left, y: top + 4, "text-anchor": anchor, ...crowded && spoke }, peer.name),
      );
      drawn.push(group);
    }
    svg.replaceChildren(title, ...drawn);
    svg.classList.toggle("crowded", crowded);
    svg.style.setProperty("--size", crowded ? size : 1);
    const box = svg.getBBox();
    svg.setAttribute("viewBox", [box.x - 6, box.y - 6, box.width + 12, box.height + 12].map(Math.round).join(" "));
  }

  function legend(into) {
    into.replaceChildren(...Object.entries(STATES).map(([state, [sign, words]]) => element("span", `${sign} ${words}`, "state", state)));
  }

  function evidence(into, proofs, faults) {
    if (!isOutdated(into, [proofs, faults])) return;
    const parts = proofs.map((proof) => {
      const part = element("article");
      const where = `step ${proof.step}` + (proof.exchange ? `, exchange ${proof.exchange}` : "") + (proof.sub_round ? `, sub-round ${proof.sub_round}` : "");
      part.append(element("h3", `${proof.accused} equivocated: it signed two vectors for ${where}`));
      for (const digest of proof.digests) part.append(element("code", digest), element("br"));
      if (proof.expelled) part.append(element("p", "The members have expelled it."));
      if (proof.holders) part.append(element("p", `Stored by ${proof.holders.join(", ")}.`, "note"));
      part.append(element("p", "Anyone with the genesis file can verify it:", "note"), element("code", proof.check));
      return part;
    });
    if (faults.length) {
      const [frame, counts] = [element("div", undefined, "scroll"), element("table")];
      table(counts, ["peer", "fault", "times"], faults.map((row) => [row.peer, row.fault, String(row.count)]), [1]);
      frame.append(counts);
      parts.push(frame);
    }
    into.replaceChildren(...(parts.length ? parts : [element("p", "No faults and no evidence.")]));
  }

  // Plots. Plotly interprets markup in texts, so all texts are escaped.

  const plain = (text) => String(text).replace(/&/g, "&amp;").replace(/</g, "&lt;");
  const linesOf = (name) => name.match(/.{1,24}/gu) ?? [name]; // Plotly breaks no line by itself
  const broken = (name) => linesOf(name).map(plain).join("<br>");
  const mostLines = (names) => Math.max(1, ...names.map((name) => linesOf(name).length));
  const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
  const dark = () => matchMedia("(prefers-color-scheme: dark)").matches;

  function layout(more) {
    const axis = { gridcolor: colour("--line"), zerolinecolor: colour("--line"), linecolor: colour("--soft"), automargin: true };
    return {
      paper_bgcolor: "rgba(0,0,0,0)", plot_bgcolor: "rgba(0,0,0,0)",
      font: { color: colour("--ink"), size: 12, family: 'system-ui, "DejaVu Sans", sans-serif' },
      margin: { l: 48, r: 12, t: 8, b: 40 }, hoverlabel: { align: "left" },
      legend: { orientation: "h", y: 1.02, yanchor: "bottom", x: 0 },
      ...more, xaxis: { ...axis, ...more.xaxis }, yaxis: { ...axis, ...more.yaxis },
    };
  }

  function plot(into, traces, more) {
    if (typeof Plotly === "undefined") {
      into.replaceChildren(element("p", "Plots need the Python package plotly. The tables have the same data."));
      return;
    }
    Plotly.react(into, traces, layout({ height: into.clientHeight || undefined, ...more }), { displayModeBar: false, responsive: true });
  }

  // One plot for each column, one colour for each row. columns: lists of [name, series as in curves].
  function multiples(into, columns, what, more) {
    const names = [...new Set(columns.flatMap(([, series]) => series.map((one) => one.name)))];
    const key = element("p", undefined, "key");
    names.forEach((name, i) => {
      const part = element("span");
      const sign = element("span", i < lines().length ? "━" : "┅");
      sign.style.color = lines()[i % lines().length];
      part.append(sign, ` ${name}`);
      key.append(part);
    });
    into.replaceChildren(key, ...columns.map(([name]) => {
      const part = element("div");
      part.append(element("h3", name), element("div", undefined, "chart"));
      return part;
    }));
    columns.forEach(([, series], at) => {
      const placed = names.map((name) => series.find((one) => one.name === name) ?? { name, points: [] });
      curves(into.querySelectorAll(".chart")[at], placed, what, more, false);
    });
  }

  // series: name, points [step, value], faint for context, strong for a summary, marked for few points.
  // marks: kept, the step of the chosen model; missed, ranges [first, last] of steps that no line crosses.
  function curves(into, series, what, more = {}, legend = series.length > 1, unit = "step", marks = {}) {
    const [kept, missed] = [marks.kept ?? null, marks.missed ?? []];
    const gapBetween = ([from], [to]) => missed.some(([first, last]) => from < last && to >= first);
    const withGaps = (points) => points.flatMap((point, i) => (i && gapBetween(points[i - 1], point) ? [[point[0], null], point] : [point]));
    const traces = series.map((one) => ({ ...one, points: withGaps(one.points) })).map(({ name, points, faint, strong, marked }, i) => ({
      type: "scatter", name: broken(name), x: points.map((point) => point[0]), y: points.map((point) => point[1]),
      mode: marked ? "lines+markers" : "lines", opacity: faint ? 0.55 : 1,
      line: { color: faint ? colour("--soft") : strong ? colour("--ink") : lines()[i % lines().length], width: faint ? 1.2 : strong ? 3 : 2, dash: strong || i < lines().length ? "solid" : "dot" },
      marker: { size: 5 }, hovertext: points.map((point) => `${plain(name)}, ${unit} ${point[0]}: ${number(point[1], 4)}`), hoverinfo: "text",
    }));
    const upright = { yref: "paper", y0: 0, y1: 1, layer: "below" };
    const label = (text, textposition) => ({ text, textposition, textangle: 0, xanchor: "left", yanchor: textposition === "end" ? "top" : "bottom", padding: 3 });
    const shapes = [
      ...missed.map(([first, last]) => ({ ...upright, type: "rect", x0: first - 1, x1: last, fillcolor: colour("--gap-late"), opacity: 0.5, line: { width: 0 }, label: label("missed", "bottom left") })),
      ...kept === null ? [] : [{ ...upright, type: "line", x0: kept, x1: kept, line: { color: colour("--ink"), width: 1.5, dash: "dash" }, label: label(`best: ${unit} ${kept}`, "end") }],
    ];
    const showlegend = legend && series.length <= CROWD;
    makeRoomForLegend(into, showlegend ? series.map((one) => one.name) : []);
    plot(into, traces, { shapes, xaxis: { title: { text: unit }, rangemode: "tozero" }, yaxis: { title: { text: plain(what) }, ...more }, showlegend });
  }

  // Plotly gives a legend at most half of a plot's height, and hides the rest behind a scroll bar.
  function makeRoomForLegend(into, names) {
    const entry = 50 + 8 * Math.max(0, ...names.map((name) => linesOf(name)[0].length));
    const rows = Math.ceil(names.length / Math.max(1, Math.floor((into.clientWidth - 60) / entry)));
    into.style.minHeight = `${2 * (rows * (6 + 16 * mostLines(names)) + 10)}px`;
  }

  const KINDS = {
    distance: {
      value: (one) => Math.min(one.ratio, FAR), top: FAR, bar: "× median", ticks: [[0, 1, 2, FAR], ["0", "1", "2", `≥ ${FAR}`]],
      words: (one) => `distance ${number(one.distance, 4)}, ${number(one.ratio)} × the median`, short: (one) => times(one.ratio),
    },
    excluded: {
      value: (one) => one.excluded, top: 1, bar: "excluded", ticks: [[0, 0.5, 1], ["0 %", "50 %", "100 %"]],
      words: (one) => `${percent(one.excluded)} excluded, ${percent(one.usual)} on average`, short: (one) => percent(one.excluded),
    },
  };

  // A node examines the vectors of some steps only. Without any, all steps are shown.
  function examinedOf(steps, exchange) {
    const examined = steps.filter((step) => step.exchanges[exchange]?.looked !== false);
    return examined.length ? examined : steps;
  }

  function heat(into, from, exchange, kind, span) {
    const { value, top, bar, ticks, words } = KINDS[kind];
    const steps = examinedOf(stepsOf(from, span), exchange);
    const names = from.about.members;
    const cells = names.map((_, i) => steps.map((step) => cell(step, exchange, i)));
    const hover = cells.map((row, i) => row.map((one, j) => `${plain(names[i])}, step ${steps[j].step}: ${one.why ?? words(one)}`));
    const gap = { "late": 0, "missing": 1 };
    const grey = [[0, colour("--gap-late")], [0.5, colour("--gap-late")], [0.5, colour("--gap-absent")], [1, colour("--gap-absent")]];
    // Each cell reaches to the next examined step. Plotly would centre it, and so begin before the first step.
    const edges = [...steps.map((step) => step.step - 0.5), (steps.at(-1)?.step ?? 0) + 0.5];
    const shared = { type: "heatmap", x: edges, y: names.map(broken), text: hover, hoverinfo: "text", xgap: steps.length < 150 ? 1 : 0, ygap: 1, hoverongaps: false };
    into.style.height = `${92 + (16 * mostLines(names) + (names.length > CROWD ? 0 : 6)) * names.length}px`;
    plot(into, [
      { ...shared, z: cells.map((row) => row.map((one) => gap[one.why] ?? null)), zmin: 0, zmax: 1, colorscale: grey, showscale: false },
      {
        ...shared, z: cells.map((row) => row.map((one) => (one.why ? null : value(one)))), zmin: 0, zmax: top,
        colorscale: dark() ? "Viridis" : "YlOrRd", reversescale: !dark(),
        colorbar: { title: { text: bar, side: "right" }, thickness: 12, outlinewidth: 0, tickvals: ticks[0], ticktext: ticks[1] },
      },
    ], { xaxis: { title: { text: "step" }, showgrid: false, zeroline: false, range: [edges[0], edges.at(-1)] }, yaxis: { autorange: "reversed", showgrid: false, type: "category", dtick: 1 } });
  }

  // cells: down, column and mean of an experiment, in any order.
  function grid(into, cells, across) {
    const columns = [...new Set(cells.map((cell) => cell.column))];
    const rows = [...new Set(cells.map((cell) => cell.down))];
    const found = rows.map((down) => columns.map((column) => cells.find((cell) => cell.down === down && cell.column === column)?.mean?.[0] ?? null));
    into.style.height = `${Math.min(1200, 110 + 30 * rows.length)}px`;
    plot(into, [{
      type: "heatmap", x: columns.map(plain), y: rows.map(plain), z: found, zmin: 0, zmax: 1, colorscale: "Viridis", xgap: 2, ygap: 2, hoverongaps: false,
      text: found.map((row) => row.map((mean) => (mean === null ? "" : (100 * mean).toFixed(1)))), texttemplate: "%{text}", hoverinfo: "text",
      colorbar: { thickness: 12, outlinewidth: 0, tickformat: ".0%" },
    }], { xaxis: { title: { text: plain(across) }, type: "category", showgrid: false }, yaxis: { type: "category", autorange: "reversed", showgrid: false } });
  }

  function heatTable(into, from, exchange, kind) {
    const steps = examinedOf(stepsOf(from, 0), exchange).slice(-TABLE_STEPS);
    const rows = from.about.members.map((name, i) => [
      name, ...steps.map((step) => { const one = cell(step, exchange, i); return one.why ?? KINDS[kind].short(one); }),
    ]);
    table(into, ["peer", ...steps.map((step) => `step ${step.step}`)], rows);
  }

  // Note, plot and table of one kind, in the elements with its ids.
  function heatSection(kind, from, exchange, span) {
    document.getElementById(`${kind}-note`).textContent = notes(from, exchange, span)[kind];
    heat(document.getElementById(kind), from, exchange, kind, span);
    heatTable(document.getElementById(`${kind}-table`), from, exchange, kind);
  }

  function timeSection(from, span) {
    phases(document.getElementById("time"), from, span);
    phaseTable(document.getElementById("time-table"), from);
  }

  // Loss or accuracy of each node by step, as series for curves; named: pairs of name and history.
  const evaluations = (named, what) => named.map(([name, from]) => ({
    name, marked: true,
    points: [...from.measured.values()].map((one) => [one.step, one[what]]).filter((point) => point[1] !== null).sort((one, other) => one[0] - other[0]),
  })).filter((one) => one.points.length);

  function notes(from, exchange, span) {
    const { length, sampled, exchanges, time_share } = from.about;
    const of = exchanges[exchange];
    const estimate = sampled < length ? `estimated from ${sampled.toLocaleString("en")} of ${length.toLocaleString("en")} coordinates`: "exact";
    const grey = "Grey: not aggregated, because late (light) or missing (dark).";
    const stillPulls = "A vector that is almost all excluded may still move the model: see its pull.";
    const all = stepsOf(from, span);
    const examined = examinedOf(all, exchange).length;
    const { masked } = from.about;
    const share = masked ? " With secure aggregation, no node can examine single updates." : time_share === 0 ? " This node examines no vectors: monitoring_time_share is 0." : examined === all.length ? "" : ` ${examined} of these ${all.length} steps ${examined === 1 ? "was" : "were"} examined, to limit this to ${number(100 * time_share)} % of the time.`;
    return {
      distance: `‖x − aggregate‖₂ of each peer's ${of.what}, ${estimate}, relative to the step's median. ${grey}${share}`,
      excluded: of.excluded === "unknown"
        ? `The rule, ${of.rule}, does not tell which vectors it excludes.`
        : of.excluded === "coordinates"
        ? `Share of a peer's coordinates that the rule, ${of.rule}, excludes from its average. The rule excludes some of every peer's; compare the peers. ${stillPulls}`
        : `Whether the rule, ${of.rule}, excludes the vector from the aggregate. ${stillPulls}`,
    };
  }

  function phases(into, from, span) {
    const steps = stepsOf(from, span || 240);
    const names = Object.keys(steps.length ? steps[steps.length - 1].seconds : {});
    const colours = new Map(names.map((name, i) => [name, PHASES[i % PHASES.length]]));
    const traces = names.filter((name) => steps.some((step) => step.seconds[name])).map((name) => ({
      type: "bar", name, x: steps.map((step) => step.step), y: steps.map((step) => 1000 * (step.seconds[name] ?? 0)), marker: { color: colours.get(name), line: { width: 0 } },
      hovertext: steps.map((step) => `step ${step.step}: ${name} ${number(1000 * (step.seconds[name] ?? 0))} ms`), hoverinfo: "text",
    }));
    plot(into, traces, { barmode: "stack", bargap: 0, xaxis: { title: { text: "step" } }, yaxis: { title: { text: "ms" } } });
  }

  function phaseTable(into, from) {
    const steps = stepsOf(from, TABLE_STEPS);
    const names = Object.keys(steps.length ? steps[steps.length - 1].seconds : {});
    table(into, ["ms", ...steps.map((step) => `step ${step.step}`)], names.map((name) => [name, ...steps.map((step) => number(1000 * (step.seconds[name] ?? 0)))]));
  }

  return { element, table, fitTables, isOutdated, options, list, number, percent, counted, few, headlines, headlineWords, history, merge, stepsOf, peers, peerTable, graph, legend, evidence, curves, multiples, grid, heatSection, timeSection, evaluations };
})();
