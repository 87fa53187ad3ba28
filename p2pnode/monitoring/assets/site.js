// Draws a site's report: the run, its warnings, its members, its certificate, and what left the site.
"use strict";

function drawSite(name, site) {
  if (!site) return;
  const at = (id) => document.getElementById(id);
  const { element, number, percent } = Draw;
  const counted = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;
  const sentence = (text) => `${text}${/[.?!]$/.test(text) ? "" : "."}`;
  const { certificate, unit } = site;

  function summary() {
    const present = site.members.filter((member) => member.key);
    at("setting").textContent = `Task: ${site.task}. Network: ${site.network}`;
    const [words, state] = site.failure ? [`The run failed: ${sentence(site.failure)}`, "banned"]
      : site.warnings.length ? [`The run finished, with ${counted(site.warnings.length, "warning")}.`, "late"]
      : ["The run finished without a warning.", "good"];
    Object.assign(at("outcome"), { textContent: words, className: `state ${state}` });
    const others = Object.entries(site.metrics ?? {}).filter(([metric]) => !["accuracy", "loss"].includes(metric));
    Draw.list(at("facts"), [
      ["began", site.began], ["ended", site.ended],
      ["members", `${present.length}, of which ${site.f} may be faulty`],
      ["training", counted(site.steps, unit) + (site.local_steps > 1 ? ` of ${site.local_steps} local steps` : "")],
      ["recipe and rule", `${site.recipe}, ${site.rule}`],
      ["samples here", site.samples && `${site.samples.trains_on} to train, ${site.samples.tests_on} to test`],
      ["accuracy here", site.accuracy === null ? null : percent(site.accuracy, 1)],
      ["loss here", site.loss === null ? null : number(site.loss)],
      ...others.map(([metric, value]) => [`${metric} here`, number(value)]),
      ["privacy spent", site.privacy && `ε = ${number(site.privacy.epsilon)}, δ = ${site.privacy.delta}`],
    ].filter(([, text]) => text));
  }

  function warnings() {
    const items = site.warnings.map(({ event, text, step, times }) => {
      const item = element("li");
      const when = [step ? `from ${unit} ${step}` : "", times > 1 ? `${times} times` : ""].filter(Boolean).join(", ");
      item.append(element("strong", event), when && ` (${when})`, text ? `: ${sentence(text)}` : ".");
      return item;
    });
    at("warnings").replaceChildren(...items);
    at("warnings-note").textContent = site.all_warnings ? (items.length ? "" : "None.") : "The node’s log does not cover the whole run, so there may have been more.";
  }

  function curves() {
    const { loss = [], accuracy = [], batches = [] } = site.curves ?? {};
    at("own-curves").hidden = !(loss.length || accuracy.length || batches.length);
    at("own-accuracy").hidden = accuracy.length < 2;
    const series = [{ name: "test data", points: loss, marked: true }, { name: "last training batch", points: batches, faint: true }];
    Draw.curves(at("own-loss"), series.filter((one) => one.points.length), "loss", { rangemode: "tozero" }, true, unit);
    if (accuracy.length > 1) Draw.curves(at("own-accuracy"), [{ name: "test data", points: accuracy, marked: true }], "accuracy", { range: [0, 1.02] }, true, unit);
  }

  function members() {
    const signs = Boolean(certificate?.signers);
    Draw.table(at("members"), ["member", "key begins with", `${unit}s counted`, "weight", ...(signs ? ["in the certificate"] : [])], site.members.map((member) => [
      member.name + (member.name === name ? " (this site)" : ""), member.key ? element("code", member.key) : "it has left",
      String(member.counted), percent(member.weight), ...(signs ? [certificate.signers.includes(member.name) ? "yes" : "no"] : []),
    ]));
    const quorum = signs ? " A certificate needs only a quorum, so a missing signature is no objection." : "";
    at("members-note").textContent = `As this site saw them. The weight is the share of a member’s updates that the rule kept; it keeps less of updates that differ much from the others.${quorum}`;
  }

  function certified() {
    const into = at("certificate");
    if (!certificate) return into.replaceChildren(element("p", "This network signs no final model, and its members’ models may differ slightly."));
    if (certificate.problem) return into.replaceChildren(element("p", `The model is not certified: ${sentence(certificate.problem)}`, "state", "banned"));
    const digest = element("p", "Its digest, which is the same at every site: ");
    digest.append(element("code", certificate.digest));
    const check = element("p", "The signatures prove who agreed on the model, not that it is good. Anyone with the genesis can check an exported copy by ", "note");
    check.append(element("code", "p2pnode verify-model"), ".");
    const own = certificate.own.length ? [element("p", `Not signed, as each site has its own: ${certificate.own.join(", ")}.`)] : [];
    return into.replaceChildren(element("p", `${certificate.signers.join(", ")} signed the model. The signatures were checked for this report.`, "state", "good"), digest, ...own, check);
  }

  function leaves() {
    const sent = site.bytes_sent ? ` In all, the node sent ${number(site.bytes_sent / 1e6)} MB.` : "";
    at("leaves-note").textContent = `No sample and no code was sent. The other members received the following, unless a row names someone else.${sent}`;
    Draw.table(at("leaves"), ["what", "in detail"], site.leaves.map((one) => [one.topic, one.text]), [1]);
  }

  drawScores(at("scores"), site.scores, name, site.members.map((member) => member.name));
  for (const part of [summary, warnings, curves, members, certified, leaves]) part();
}
