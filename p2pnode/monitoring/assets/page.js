// Polls the status of a node or a testnet, and less often its history, and draws both.
"use strict";

(() => {
  const POLL_MS = 400; // a late peer shows within a second
  const HISTORY_MS = 1000;
  const TIMEOUT_MS = 4000;
  const REPEAT_MS = 10000; // a peer that is late again sooner is not read out again
  const PACE_STEPS = 30;
  const at = (id) => document.getElementById(id);

  let nodes = []; // name, honest, exit, silent, status, and the time of that answer
  let headlines = []; // what matters most comes first
  let histories = new Map();
  let since = new Map(); // late peer and slot → since when; the first estimate stays, so that the clock time is stable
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
    Draw.merge(known, await query(`history?since=${known.next}${node}`));
  }

  async function updateStatus() {
    const status = await query("status?headlines");
    headlines = status.headlines;
    net = Array.isArray(status.nodes);
    const found = net ? status.nodes : [{ name: status.name, honest: null, exit: null, silent: 0, status, account_table: status.account_table }];
    nodes = found.map((node) => ({ ...node, answered: Date.now() - 1000 * node.silent }));
    const seconds = net ? status.seconds : status.seconds ?? 0;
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

  function chooseObserver() {
    const honest = nodes.filter((node) => node.honest !== false);
    Draw.options(at("observer"), honest.map((node) => [node.name, node.name]));
  }

  const observed = () => histories.get(at("observer").value);
  const observer = () => nodes.find((node) => node.name === at("observer").value);
  const accountOf = (name) => observer()?.status.account?.members.find((one) => one.name === name);
  const byzantine = () => Object.fromEntries(nodes.map((node) => [node.name, node.honest === false]));

  const proven = () => new Set(headlines.flatMap((one) => one.proofs).map((proof) => proof.accused));

  // The seconds of a stall change all the time, so only a new kind or a new proof is read out.
  function drawHeadlines() {
    Draw.headlines(at("headlines"), headlines);
    if (Draw.isOutdated(at("news"), headlines.map((one) => [one.kind, one.proofs.length]))) at("news").textContent = headlines.map(Draw.headlineWords).join(" ");
  }

  // Late peers as reported by responsive honest nodes; the status of a stopped node is outdated. A proven member has its headline.
  function drawLate() {
    const responsive = nodes.filter((node) => node.honest !== false && node.exit === null && node.status.late && !node.status.last_known && !Draw.unanswered(node));
    const rows = Draw.lateness(responsive).filter((row) => !proven().has(row.peer)).map((row) => ({ ...row, since: since.get(row.key) ?? row.since }));
    since = new Map(rows.map((row) => [row.key, row.since]));
    Draw.late(at("late"), rows, net, proven().size > 0);
    readOutLate(rows);
    return rows;
  }

  function readOutLate(rows) {
    const now = Date.now();
    const fresh = rows.filter((row) => !readOut.has(row.peer));
    for (const row of rows) readOut.set(row.peer, now);
    const over = [...readOut].filter(([, last]) => now - last > REPEAT_MS);
    for (const [peer] of over) readOut.delete(peer);
    if (fresh.length) at("late-news").textContent = fresh.map(Draw.lateWords).join(" ");
    else if (over.length && !readOut.size) at("late-news").textContent = "No peer is late any more.";
  }

  function drawUnused() {
    const unused = nodes.filter((node) => node.honest !== false && node.status.used_by_peers?.problem);
    const lines = [...new Set(unused.map((node) => node.status.used_by_peers.problem))].map((problem) => {
      const [first, ...others] = unused.filter((node) => node.status.used_by_peers.problem === problem);
      const likewise = others.length ? ` Likewise ${Draw.few(others.map((node) => node.name))}.` : "";
      return `${first.name} is ${problem}: ${first.status.used_by_peers.warning}.${likewise}`;
    });
    if (at("unused").textContent !== lines.join("")) at("unused").replaceChildren(...lines.map((line) => Draw.element("li", line, "state", "late")));
  }

  // The phase, and how far a long one has come.
  function phaseOf(status) {
    if (status.last_known) return status.run_state;
    if (!(status.phase_seconds >= 1)) return status.phase;
    if (status.phase === "training" && status.gradients) return `training, gradient ${status.gradients}`;
    const [done, whole] = [0, 1].map((i) => (status.links ?? []).reduce((sum, link) => sum + (link.receiving?.[i] ?? 0), 0));
    return whole ? `${status.phase}, ${Draw.percent(done / whole)} received` : status.phase;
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

  function drawNow(status, late) {
    const news = headlines.map(({ kind }) => (kind === "proven" ? `${Draw.few([...proven()])} proven` : kind));
    if (late.length) news.push(`${Draw.few(late.map((row) => row.peer))} late`);
    document.title = `${news.map((words) => `${words}. `).join("")}${status.name}: step ${status.step} of ${status.steps}`;
    at("title").textContent = net ? `A testnet of ${Draw.counted(nodes.length, "node")}` : status.name;
    at("setting").textContent = `Recipe ${status.recipe}, network ${status.network_name}, from step ${status.first_step} on`;
    at("progress").max = status.steps;
    at("progress").value = status.step;
    at("progress").textContent = `step ${status.step} of ${status.steps}`;
    at("now-heading").textContent = status.last_known ? "Last known state" : "Now";
    const unit = status.scores ? "round" : "step";
    const after = (value) => (value === null || (status.evaluated_step ?? null) === null ? "" : ` after ${unit} ${status.evaluated_step}`);
    Draw.list(at("now"), [
      ["step", `${status.step} of ${status.steps}`],
      ["time left", timeLeft(status)],
      ["phase", phaseOf(status)],
      ["time spent computing", Draw.percent(status.computing_share)],
      ["waiting for", Draw.few(status.waiting_for) || "none"],
      ["connected", Draw.counted(status.connected.length, "peer")],
      [`accuracy${after(status.accuracy)}`, Draw.percent(status.accuracy, 1)],
      [`loss${after(status.loss)}`, Draw.number(status.loss)],
      ["used by peers", Draw.percent(status.used_by_peers?.counted)],
      ["pull", Draw.percent(accountOf(status.name)?.pull)],
      ["open changes", status.proposals.map((one) => `${one.proposal.slice(0, 8)} by ${one.approved.join(", ")}`).join("; ") || "none"],
    ]);
  }

  function drawNodes() {
    at("nodes-section").hidden = !net;
    if (!net) return;
    const rows = nodes.map((node) => {
      const name = Draw.element("span", node.honest ? node.name : `${node.name} (Byzantine${proven().has(node.name) ? ", proven" : ""})`, "state", node.honest ? "good" : "byzantine");
      const silent = Draw.unanswered(node) ? `no answer for ${Math.floor(node.silent)} s` : null;
      const phase = node.exit !== null ? `ended, exit code ${node.exit}` : silent ?? phaseOf(node.status) ?? "starting";
      const used = [node.status.used_by_peers?.counted, accountOf(node.name)?.pull].map((share) => Draw.percent(share));
      return [name, phase, String(node.status.step ?? "–"), Draw.percent(node.status.accuracy, 1), Draw.number(node.status.loss), ...used, Draw.few(node.status.waiting_for ?? []) || "none"];
    });
    Draw.table(at("nodes"), ["node", "phase", "step", "accuracy", "loss", "used by peers", "pull", "waiting for"], rows, [1, 7]);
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

  function drawLoss(from) {
    const batches = Draw.stepsOf(from, 0).filter((step) => step.loss !== null).map((step) => [step.step + 1, step.loss]);
    const own = { name: `${at("observer").value}, last batch`, faint: true, points: batches };
    Draw.curves(at("loss"), [...curvesOf("loss"), own], "loss", { rangemode: "tozero" });
  }

  function drawAccuracy(from) {
    const curves = curvesOf("accuracy");
    at("accuracy").hidden = from.measured.size > 0 && !curves.length; // the task has only a loss
    if (!at("accuracy").hidden) Draw.curves(at("accuracy"), curves, "accuracy", { range: [0, 1.02] });
    const last = [...from.measured.values()].pop();
    at("measured").textContent = last ? `${at("observer").value} after ${Draw.counted(last.step, "step")}: accuracy ${Draw.percent(last.accuracy, 1)}, loss ${Draw.number(last.loss)}.` : "No evaluation yet; the loss is that of the last batches.";
  }

  function drawPeers(status, exchange) {
    const known = Draw.peers(observed(), status, exchange);
    const links = net ? nodes.filter((node) => node.exit === null).flatMap((node) => (node.status.connected ?? []).filter((name) => name > node.name).map((name) => [node.name, name])) : [];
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
    drawNow(status, drawLate());
    drawUnused();
    drawAccount(observer().account_table);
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

  function drawCommonScores(from) {
    drawScores(at("scores"), from.about.scores, from.about.name, from.about.members, observer().status.missed);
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
        await updateStatus();
        answeredAt = new Date();
        const { finished, last_known: last, run_state: state } = nodes[0].status;
        if (!net && state === "removed") announce("Removed.", "asking");
        else if (last && !finished) announce(`Stopped. Last known state of ${new Date(1000 * last.at).toLocaleString("en-GB")}.`, "lost");
        else announce(nodes.every((node) => node.status.finished) ? "Finished." : "Live.");
        drawState();
      } catch (error) {
        if (!isUnreachable(error)) console.error(error);
        announce(answeredAt ? `No answer from ${source} since ${answeredAt.toLocaleTimeString("en-GB")}: it ended, or is unreachable. Below is its last status.` : "No answer.", "lost");
      }
    }
    setTimeout(pollStatus, POLL_MS);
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
    if (paused) announce("Paused.", "paused");
  });
  for (const id of ["observer", "exchange", "span"]) at(id).addEventListener("change", draw);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
  addEventListener("resize", Draw.fitTables);
  addEventListener("toggle", Draw.fitTables, true);
  Draw.legend(at("legend"));
  pollStatus().then(pollHistory);
})();
