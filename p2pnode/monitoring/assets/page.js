// Polls the status of a node or a testnet, and less often its history, and draws both.
"use strict";

(() => {
  const POLL_MS = 400; // a late peer shows within a second
  const HISTORY_MS = 1000;
  const TIMEOUT_MS = 4000;
  const REPEAT_MS = 10000; // a peer that is late again sooner is not read out again
  const PACE_STEPS = 30;
  const at = (id) => document.getElementById(id);
  const SILENT_S = 2; // without an answer
  const STATES = { "Stopped.": "lost", "Starting.": "asking", "Removed.": "asking" };

  let nodes = []; // name, honest, is_current, silent, status, and its words in shown
  let headlines = []; // what matters most comes first
  let state = {};
  let chosen = null; // the observer that the reader has chosen
  let histories = new Map();
  let readOut = new Map(); // late peer → when it was last late
  let net = false;
  let answeredAt = null;
  let uptime = 0;
  let turn = 0;
  let paused = false;

  async function query(path) {
    const answer = await fetch(path, { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!answer.ok) throw new Error(`${path}: ${answer.status}`);
    return answer.json();
  }

  async function updateHistory(name) {
    if (!histories.has(name)) histories.set(name, Draw.history());
    const known = histories.get(name);
    const node = net ? `&node=${encodeURIComponent(name)}` : "";
    Draw.merge(known, await query(`history?table&since=${known.next}${node}`));
  }

  function take(status) {
    ({ headlines, state } = status);
    net = Array.isArray(status.nodes);
    nodes = net ? status.nodes : [{ name: status.name, honest: null, is_current: true, status, shown: status.shown }];
    const seconds = status.seconds ?? 0;
    if (seconds < uptime) histories = new Map(); // it restarted
    uptime = seconds;
    chooseObserver();
  }

  // The observer every time, and in a testnet one of the others in turn, for their curves.
  async function updateHistories() {
    const started = nodes.filter((node) => "step" in node.status).map((node) => node.name); // others have no history yet
    const others = net ? started.filter((name) => name !== at("observer").value) : [];
    const unknown = others.filter((name) => !histories.get(name)?.about);
    const inTurn = others.length ? [others[turn++ % others.length]] : [];
    const wanted = new Set([at("observer").value, ...unknown, ...inTurn]);
    await Promise.allSettled(started.filter((name) => wanted.has(name)).map(updateHistory));
  }

  // A node that has died or hangs gives way to a living one, unless the reader has chosen it.
  function chooseObserver() {
    const honest = nodes.filter((node) => node.honest !== false);
    Draw.options(at("observer"), honest.map((node) => [node.name, node.name]));
    if (!observer()?.is_current) at("observer").value = chosen ?? honest.find((node) => node.is_current)?.name ?? at("observer").value;
  }

  const observed = () => histories.get(at("observer").value);
  const observer = () => nodes.find((node) => node.name === at("observer").value);
  const accountOf = (name) => observer()?.status.account?.members.find((one) => one.name === name);
  const byzantine = () => Object.fromEntries(nodes.map((node) => [node.name, node.honest === false]));

  const proven = () => new Set(headlines.flatMap((one) => one.proofs).map((proof) => proof.accused));

  // The seconds of a stall change all the time, so only a new kind or a new proof is read out.
  function drawHeadlines() {
    Draw.headlines(at("headlines"), headlines);
    if (Draw.isOutdated(at("news"), headlines.map((one) => [one.kind, one.proofs.length]))) at("news").textContent = headlines.map(Draw.headlineWords).join(" ").replaceAll("`", "");
  }

  function readOutLate(rows, words) {
    const now = Date.now();
    const fresh = rows.filter((row) => !readOut.has(row.peer));
    for (const row of rows) readOut.set(row.peer, now);
    const over = [...readOut].filter(([, last]) => now - last > REPEAT_MS);
    for (const [peer] of over) readOut.delete(peer);
    if (fresh.length) at("late-news").textContent = `Late: ${words}`;
    else if (over.length && !readOut.size) at("late-news").textContent = "No peer is late any more.";
  }

  // By the median of the latest steps, so that a restart or one long wait does not count.
  function timeLeft(status) {
    if (status.step >= status.steps) return "none";
    if (status.last_known || headlines.some((one) => one.kind === "stalled")) return "unknown";
    const steps = observed() ? Draw.stepsOf(observed(), PACE_STEPS) : [];
    const paces = steps.slice(1).map((step, i) => (step.time - steps[i].time) / (step.step - steps[i].step)).sort((one, other) => one - other);
    if (!paces.length) return "unknown";
    const seconds = (status.steps - status.step) * paces[paces.length >> 1];
    const [length, unit] = [[86400, "days"], [3600, "h"], [60, "min"]].find(([each]) => seconds >= 2 * each) ?? [1, "s"];
    return `about ${Math.round(seconds / length)} ${unit}`;
  }

  function drawNow({ status, shown: { unit, facts, troubles }, is_current: isCurrent }) {
    const late = status.last_known ? [] : status.late.filter((row) => !proven().has(row.peer));
    readOutLate(late, troubles.late);
    const news = headlines.map(({ kind }) => (kind === "proven" ? `${Draw.few([...proven()])} proven` : kind));
    if (late.length) news.push(`${Draw.few(late.map((row) => row.peer))} late`);
    document.title = `${news.map((words) => `${words}. `).join("")}${status.name}: ${unit} ${status.step} of ${status.steps}`;
    at("title").textContent = net ? `A testnet of ${Draw.counted(nodes.length, "node")}` : status.name;
    at("setting").textContent = `Recipe ${status.recipe}, network ${status.network_name}, from step ${status.first_step} on`;
    at("progress").max = status.steps;
    at("progress").value = status.step;
    at("progress").textContent = `${unit} ${status.step} of ${status.steps}`;
    at("now-heading").textContent = (status.finished ? "Final state" : status.last_known || !isCurrent ? "Last known state" : "Now") + (net ? ` at ${status.name}` : "");
    Draw.list(at("now"), Object.entries(facts).toSpliced(1, 0, ["time left", timeLeft(status)]));
    Draw.list(at("troubles"), Object.entries(troubles));
  }

  function drawNodes() {
    at("nodes-section").hidden = !net;
    if (!net) return;
    const head = ["phase", nodes.find((node) => node.shown)?.shown.unit ?? "step", "accuracy", "loss", "used by peers", "pull", "waiting for"];
    const rows = nodes.map((node) => {
      const name = Draw.element("span", node.honest ? node.name : `${node.name} (Byzantine${proven().has(node.name) ? ", proven" : ""})`, "state", node.honest ? "good" : "byzantine");
      const facts = { phase: "starting", ...node.shown?.facts, pull: Draw.percent(accountOf(node.name)?.pull) };
      if (node.silent > SILENT_S) facts.phase = `no answer for ${Math.floor(node.silent)} s`;
      return [name, ...head.map((label) => facts[label] ?? "–")];
    });
    Draw.table(at("nodes"), ["node", ...head], rows, [1, 7]);
  }

  function drawAccount({ head, rows, legend, notes }) {
    at("account").hidden = !rows.length && !notes.length;
    at("account-table").parentElement.hidden = !rows.length;
    const marked = (words) => (["no", "–"].includes(words) ? words : Draw.element("span", words, "state", "late"));
    Draw.table(at("account-table"), head, rows.map((row) => [...row.slice(0, -1), marked(row.at(-1))]), [head.length - 1]);
    at("account-notes").textContent = [...(rows.length ? [legend] : []), ...notes].join(" ");
  }

  function curvesOf(what) {
    const honest = nodes.filter((node) => histories.get(node.name)?.about && node.honest !== false);
    return Draw.evaluations(honest.map((node) => [node.name, histories.get(node.name)]), what);
  }

  function drawCurves(what, series, more) {
    const { status, shown } = observer();
    Draw.curves(at(what), series, what, more, undefined, shown.unit, { kept: status.is_kept ? status.evaluated_step : null });
  }

  function drawLoss(from) {
    const batches = Draw.stepsOf(from, 0).filter((step) => step.loss !== null).map((step) => [step.step + 1, step.loss]);
    const own = { name: `${at("observer").value}, last batch`, faint: true, points: batches };
    drawCurves("loss", [...curvesOf("loss"), own], { rangemode: "tozero" });
  }

  function drawAccuracy(from) {
    const curves = curvesOf("accuracy");
    at("accuracy").hidden = from.measured.size > 0 && !curves.length; // the task has only a loss
    if (!at("accuracy").hidden) drawCurves("accuracy", curves, { range: [0, 1.02] });
  }

  function drawPeers(status, exchange) {
    const known = Draw.peers(observed(), status, exchange);
    const links = net ? nodes.filter((node) => node.is_current).flatMap((node) => (node.status.connected ?? []).filter((name) => name > node.name).map((name) => [node.name, name])) : [];
    Draw.graph(at("graph"), known, links);
    Draw.peerTable(at("peers"), known, byzantine());
  }

  const exchangeShown = () => Number(at("exchange").value || 0);

  function drawState() {
    drawHeadlines();
    drawNodes();
    const status = observer()?.status;
    if (!status?.name) return;
    at("main").hidden = false;
    drawNow(observer());
    drawAccount(observer().shown.account);
    drawMembers(status);
    Draw.fitTables();
  }

  function drawMembers(status) {
    const from = observed();
    if (!from?.about) return;
    Draw.options(at("exchange"), from.about.exchanges.map((one, i) => [String(i), `${i + 1}: ${one.what} by ${one.rule}`]));
    drawPeers(status, exchangeShown());
    Draw.evidence(at("evidence"), from.about.evidence ?? [], status.faults);
  }

  function drawCommonScores({ about: { scores, scores_table: shown, name, members } }) {
    at("scores").hidden = !shown;
    if (!shown) return;
    const [opening, table, charts, note] = ["p", "table", ".pair", ".note"].map((selector) => at("scores").querySelector(selector));
    [opening.textContent, note.textContent] = [shown.opening, shown.note];
    Draw.table(table, shown.head, shown.rows);
    table.classList.toggle("summed", shown.is_summed);
    drawScoreCurves(charts, scores, name, members, { kept: scores.best?.round, missed: observer().status.missed }, String);
  }

  // Each plot blocks the page for some 100 ms, so they are drawn one at a time.
  const PIECES = [
    () => drawMembers(observer().status),
    drawCommonScores,
    (from) => drawLoss(from),
    (from) => drawAccuracy(from),
    (...shown) => Draw.heatSection("distance", ...shown),
    (...shown) => Draw.heatSection("excluded", ...shown),
    (from, exchange, span) => Draw.timeSection(from, span),
  ];

  function drawPiece(piece) {
    const from = observed();
    const hasData = piece === drawCommonScores ? from?.about : from?.steps.size; // a node that dies early saves no steps
    if (hasData && observer()?.status.name) piece(from, exchangeShown(), Number(at("span").value));
    Draw.fitTables();
  }

  function draw() {
    drawState();
    PIECES.forEach(drawPiece);
  }

  function announce(words, kind = "") {
    if (paused && kind !== "paused") return; // the answer to a request from before the pause
    if (at("answer").textContent !== words) at("answer").textContent = words;
    at("answer").className = kind;
  }

  // Errors of fetch, of its timeout, and of a bad answer; others are bugs of this page.
  const isUnreachable = (error) => error instanceof TypeError || error instanceof DOMException || /^(status|history)/.test(error.message);

  async function pollStatus() {
    const source = net ? "the testnet" : nodes.length ? nodes[0].name : "the node";
    if (!paused) {
      try {
        take(await query("status?headlines"));
        answeredAt = new Date();
        announce(state.text, STATES[state.text]);
        drawState();
      } catch (error) {
        if (!isUnreachable(error)) console.error(error);
        if (!state.is_over) announce(answeredAt ? `No answer from ${source} since ${answeredAt.toLocaleTimeString("en-GB")}: it ended, or is unreachable. Below is its last status.` : "No answer.", "lost");
      }
    }
    setTimeout(pollStatus, POLL_MS);
  }

  // The server answers when it stops.
  async function awaitLast() {
    const last = await fetch("last", { cache: "no-store" }).then((answer) => answer.json()).catch(() => null);
    if (last?.status.state.is_over) {
      take(last.status);
      for (const history of last.histories) Draw.merge(histories.set(history.name, Draw.history()).get(history.name), history);
      announce(state.text, STATES[state.text]);
      if (!paused) draw();
    }
    setTimeout(awaitLast, HISTORY_MS);
  }

  async function pollHistory() {
    if (!paused) {
      try {
        await updateHistories();
        for (const piece of PIECES) {
          drawPiece(piece);
          await new Promise((next) => setTimeout(next)); // let a status answer in
        }
      } catch (error) {
        console.error(error);
      }
    }
    setTimeout(pollHistory, histories.size ? HISTORY_MS : POLL_MS);
  }

  at("pause").addEventListener("click", () => {
    paused = !paused;
    at("pause").setAttribute("aria-pressed", String(paused));
    at("pause").textContent = paused ? "Resume" : "Pause";
    announce(paused ? "Paused." : state.text ?? "Connecting.", paused ? "paused" : STATES[state.text]);
    if (!paused) draw();
  });
  at("observer").addEventListener("change", () => { chosen = at("observer").value; });
  for (const id of ["observer", "exchange", "span"]) at(id).addEventListener("change", draw);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
  Draw.legend(at("legend"));
  pollStatus().then(pollHistory);
  awaitLast();
})();
