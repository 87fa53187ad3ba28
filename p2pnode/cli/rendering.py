"""What the commands print for people: tables, and progress while they run."""

import math
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from rich.console import Console, Group
from rich.live import Live
from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeRemainingColumn
from rich.progress import Progress as RichProgress
from rich.table import Table
from rich.text import Text

from p2pnode.cli import scores, unequal_sites
from p2pnode.cli.console import fits
from p2pnode.protocols.committee import revealing_coalition

if TYPE_CHECKING:
    from p2pnode.testbed.testnet.testnet import NodeView, TestnetConfig

ID_DIGITS = 8
"""Hexadecimal digits by which a proposal is shown. Fewer are enough to name one."""

_LINE_EVERY_S = 5.0
"""Interval of progress lines without a terminal."""

_REPEAT_AFTER_S = 60.0
"""The time after which an unchanged progress line is first repeated. It doubles with each repeat."""

_VIOLATIONS_MAX = 5
"""Violations shown; `--json` has all."""


class _Display:
    """Progress: a live display on a terminal, and lines elsewhere or if `quiet`."""

    def __init__(self, console: Console, live: Live | RichProgress, *, quiet: bool) -> None:
        self._console = console
        self._live = live if console.is_terminal and not quiet else None
        self._began = self._printed = time.monotonic()
        self._last_line, self._repeat_after_s = "", _REPEAT_AFTER_S

    def __enter__(self) -> Self:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def _print(self, line: str, clock: str = "") -> None:
        """Print the line behind the clock, unless the last one is too recent. An unchanged line waits ever longer."""
        now, unchanged = time.monotonic(), line == self._last_line
        if now - self._printed >= (self._repeat_after_s if unchanged else _LINE_EVERY_S):
            self._printed, self._last_line = now, line
            self._repeat_after_s = 2 * self._repeat_after_s if unchanged else _REPEAT_AFTER_S
            self._console.print(clock + line, highlight=False, soft_wrap=True)


class Progress(_Display):
    """The progress of a testnet."""

    def __init__(self, console: Console, plan: "TestnetConfig", *, quiet: bool) -> None:
        super().__init__(console, Live(console=console, transient=True, refresh_per_second=4), quiet=quiet)
        self._plan = plan

    def show(self, nodes: "list[NodeView]") -> None:
        from p2pnode.testbed.testnet.supervision import describe_run

        seconds, run = time.monotonic() - self._began, describe_run([node for node in nodes if node.honest])
        if isinstance(self._live, Live):
            clock = f"{seconds:.0f} s" + (f", {run}" if run else "")
            self._live.update(Group(_live_table(nodes, self._plan), Text(clock, style="dim")))
        else:
            self._print((f"{run}: " if run else "") + _line(nodes, self._plan), f"{seconds:4.0f} s  ")


class Bar(_Display):
    """The progress of a simulation of `total` units."""

    def __init__(self, console: Console, total: int, *, quiet: bool, unit: str = "runs") -> None:
        columns = (BarColumn(), MofNCompleteColumn(), TextColumn("{task.description}"), TimeRemainingColumn())
        self._bar = RichProgress(*columns, console=console, transient=True)
        super().__init__(console, self._bar, quiet=quiet)
        self._task = self._bar.add_task(unit, total=total)
        self._total, self._unit, self._violations = total, unit, 0

    def show(self, done: int, violations: int) -> None:
        self._violations = violations
        self.advance(done)

    def advance(self, done: int) -> None:
        words = f"{self._unit}, {self._violations} violations"
        if self._live is not None:
            self._bar.update(self._task, completed=done, description=words)
        else:
            self._print(f"{done} of {self._total} {words}")


def _pairs(title: str, rows: Mapping[str, "str | Text"]) -> Table:
    """A table of names and values."""
    table = Table(show_header=False, title=title, title_justify="left")
    for name, value in rows.items():
        table.add_row(name, value)
    return table


def summary(result: dict[str, Any], width: int) -> Table:
    """The honest nodes of a finished testnet, for a terminal of `width` columns."""
    byzantine = f"{result['byzantine']} Byzantine ({result['attack']})" if result["byzantine"] else "all honest"
    exchanges = "\n".join(
        f"each {one['what']} travels by {one['broadcast']}, and the rule {one['rule']} combines them"
        for one in result["exchanges"]
    )
    if t := result.get("collusion"):
        exchanges = f"mean of masked, bounded updates, hidden from t = {t}"
        exchanges += ", with shared noise" * bool(result.get("shared_noise"))
    title = f"{result['recipe']} on {result['task']}: {result['nodes']} nodes, {byzantine}, f = {result['f']}"
    legend = (
        "used: the share of the steps in which the peers used the node's update\n"
        "weight: how much of it their rule kept; 100% is an equal weight"
    )
    table = Table(title=f"{title}\n{exchanges}", title_justify="left", caption=legend, caption_justify="left")
    for name in ("node", "accuracy", "loss", "steps", "used", "weight", "MiB\nout", "MiB\nin", "MiB\npeak", "exit"):
        table.add_column(name, justify="left" if name == "node" else "right")
    for node in result["honest"]:
        table.add_row(
            node["name"],
            number(node["accuracy"], ".4f"),
            number(node["loss"], ".4f"),
            str(node["steps"]),
            _used(node.get("used_by_peers"), "{0}"),
            _used(node.get("used_by_peers"), "{1}"),
            _mib(node["bytes_sent"]),
            _mib(node["bytes_received"]),
            number(node["peak_rss_mib"], ".0f"),
            _exit(node["exit"]),
        )
    if not fits(table, width):
        table.padding = (0, 0)
    return table


def _used(used: dict[str, Any] | None, form: str) -> Text:
    """How often and how much the peers used a site."""
    if not used or used["counted"] is None:
        return Text("–")
    shares = ("–" if used[key] is None else f"{used[key]:.0%}" for key in ("counted", "weight"))
    return Text(form.format(*shares), "yellow" if used["problem"] else "")


def _usage_warnings(nodes: list[dict[str, Any]]) -> list[str]:
    """One line for each kind of problem."""
    affected: dict[str, list[dict[str, Any]]] = {}
    for node in nodes:
        if problem := (node.get("used_by_peers") or {}).get("problem"):
            affected.setdefault(problem, []).append(node)
    return [
        f"{problem:<13} {first['name']}: {first['used_by_peers']['warning']}"
        + (f". Likewise {few([node['name'] for node in others])}" if others else "")
        for problem, (first, *others) in affected.items()
    ]


def perturbations(result: dict[str, Any]) -> Table:
    """The injected faults, and how long the healthy nodes took to resume after each."""
    table = Table(title="faults, in order", title_justify="left")
    for name in ("fault", "began", "lasted", "first step after", "all nodes stepped after"):
        table.add_column(name, justify="left" if name == "fault" else "right")
    for one in result["perturbations"]:
        outcome = one["outcome"]
        fault = f"{one['kind']} of {', '.join(one['nodes'])}"
        began = f"step {one['at_step']}" if "at_step" in one else f"{one['at_s']:g} s"
        lasted = f"{one['for_s']:g} s" if "for_s" in one else "–"
        if outcome is None:
            table.add_row(fault, began, lasted, "–", Text("never began", "red"))
            continue
        all_after = Text("not all", "red") if outcome["missing"] else number(outcome["seconds"], ".1f") + " s"
        first_after = number(outcome["first_s"], ".1f") + " s"
        table.add_row(fault + _partition(outcome["split"]), began, lasted, first_after, all_after)
    return table


def _partition(split: dict[str, Any] | None) -> str:
    """The sizes of both sides, and whether one of them could go on."""
    if split is None:
        return ""
    sides = " | ".join(map(str, split["sides"]))
    if max(split["sides"]) >= split["quorum"]:
        return f"\n{sides} nodes; one side has a quorum of {split['quorum']}"
    stepped = f"stepped: {', '.join(split['stepped'])}" if split["stepped"] else "no node stepped"
    return f"\n{sides} nodes; no side has a quorum of {split['quorum']}: {stepped}"


def _certified(nodes: Sequence[Mapping[str, Any]]) -> list[str]:
    signed = [node["certified"] for node in nodes if node.get("certified") is not None]
    return [f"certified     the model of {sum(signed)} of {len(nodes)} honest nodes"] if signed else []


def _set_lines(found: Mapping[str, Any] | None) -> list[str]:
    """Returns the line about the runs that each leave one site out, if the testnet has them."""
    if found is None:
        return []
    main, *others = found["runs"]
    state = "complete" if found["complete"] else "incomplete"
    state += " and certified" if found["certified"] else ", and not certified at every honest node"
    seconds = ", ".join(f"{run['seconds']:.1f}" for run in others)
    times = f"the main run took {main['seconds']:.1f} s, the {len(others)} without a site {seconds} s"
    return [f"leave one out {state}; {times}"]


def _metrics(nodes: list[dict[str, Any]]) -> list[str]:
    """The range of each named metric over the nodes."""
    found: dict[str, list[float]] = {}
    for node in nodes:
        for name, value in (node.get("metrics") or {}).items():
            if name != "accuracy" and value is not None:
                found.setdefault(name, []).append(value)
    return [f"{name:<13} {min(values):.4f} to {max(values):.4f}" for name, values in found.items()]


def _devices(by_node: Mapping[str, str]) -> list[str]:
    """Returns a line for each device with its nodes, unless all nodes ran on the CPU."""
    nodes: dict[str, list[str]] = {}
    for node, device in by_node.items():
        nodes.setdefault(device, []).append(node)
    return (
        [] if set(nodes) == {"cpu"} else [f"{'on ' + device:<13} {', '.join(each)}" for device, each in nodes.items()]
    )


def closing(result: dict[str, Any], path: Path) -> Text:
    """The result of a finished testnet in a few lines."""
    rate = number(result["steps_per_second"], ".1f")
    accused = sorted({row["accused"] for row in result["evidence"]})
    proof = f"against {', '.join(accused)}, {len(result['evidence'])} files" if accused else "none"
    least, mean = (number(result[key], ".4f") for key in ("accuracy_min", "accuracy_mean"))
    lines = [
        f"accuracy      {least} at least, {mean} on average",
        *([f"backdoor      {_backdoor(result)}"] if "backdoor_success" in result else []),
        *_alarm_lines(result.get("leave_one_out", {}).get("alarms")),
        *_metrics(result["honest"]),
        *(f"{label:<13} {text}" for label, text in scores.lines(result.get("scores")).items()),
        *unequal_sites.calibration_lines(result["honest"], result.get("joining", {}).get("sites", ())),
        f"disagreement  {number(result['disagreement'], '.4f')}",
        *_certified(result["honest"]),
        *_set_lines(result.get("leave_one_out")),
        *[f"privacy       {_privacy(node['privacy'])}" for node in result["honest"][:1] if node["privacy"]],
        *_devices(result.get("devices", {})),
        f"time          {result['seconds']:.1f} s, first step after {result['startup_seconds']:.1f} s, {rate} steps/s",
        *[f"{row['name']:<13} {_attacker(row, result)}" for row in result["attackers"]],
        *_usage_warnings(result["honest"]),
        *unequal_sites.weight_lines(result["honest"]),
        f"evidence      {proof}",
        f"summary       {path}",
    ]
    return Text("\n".join(lines))


def _backdoor(result: dict[str, Any]) -> str:
    text = f"succeeds on {result['backdoor_success']:.1%} of the samples with its trigger"
    alarms = result.get("leave_one_out", {}).get("alarms")
    return f"{text}, and on {alarms['success_without_alarm']:.1%} without an alarm" if alarms else text


def _alarm_lines(alarms: Mapping[str, Any] | None) -> list[str]:
    """Returns the lines on what the models of a set make of an attack."""
    if alarms is None:
        return []

    def named(shares: Mapping[str, float]) -> str:
        total = sum(shares.values())
        listed = few([f"{name} ({share / total:.0%})" for name, share in shares.items()], 3)
        return f"; they name {listed}" if shares else ""

    lines = []
    if (alone := alarms.get("success_without_attacker")) is not None:
        lines.append(f"              the trigger also fools the model without the attacker on {alone:.1%}")
    lines.append(f"alarms        on {alarms['clean']:.1%} of the clean samples{named(alarms['clean_by_site'])}")
    if (caught := alarms.get("caught_by_site")) is not None:
        lines.append(f"              on {sum(caught.values()):.1%} of the triggered ones, all successes{named(caught)}")
    return lines


def _attacker(row: dict[str, Any], result: dict[str, Any]) -> str:
    rule = "bounded sum" if result.get("collusion") else result["exchanges"][0]["rule"]
    unit = "steps" if row["exchanges"] == result["steps"] else "exchanges"
    text = f"its false vectors reached the {rule} in {row['aggregated']} of {row['exchanges']} {unit}"
    if row["excluded"] is None:
        return text
    return f"{text}; the rule cut {row['excluded']:.0%} of each, and {row['excluded_usual']:.0%} of an average vector"


def _privacy(found: dict[str, float] | None) -> str:
    if found is None:
        return "none"
    return f"ε = {found['epsilon']:.3g} of {found['budget']:g}, δ = {found['delta']:g}"


def _open_change(row: dict[str, Any]) -> str:
    return f"{row['proposal'][:ID_DIGITS]}, approved by {', '.join(row['approved'])}"


def status(found: dict[str, Any]) -> Table:
    """One node's status."""
    from p2pnode.monitoring.activity import describe_start_wait, describe_work

    used = found.get("used_by_peers") or {}
    faults = ", ".join(f"{row['peer']} {row['fault']} ({row['count']})" for row in found["faults"])
    rows: dict[str, str | Text] = {
        "step": f"{found['step']} of {found['steps']}",
        "phase": f"{found['phase']} for {found['phase_seconds']:.1f} s, in slot {_slot(found)}",
        "work": describe_work(found) or "none",
        "used by peers": _used(used, "in {} of their steps, with weight {}"),
        **({used["problem"]: Text(used["warning"], "yellow")} if used.get("problem") else {}),
        "waiting for": _waiting(found["waiting"]),
        **({"start": Text(start_wait, "yellow")} if (start_wait := describe_start_wait(found)) else {}),
        "late": "\n".join(map(_late, found["late"])) or "none",
        "connected": ", ".join(found["connected"]) or "none",
        "no link": "\n".join(f"{row['peer']}: {row['obstacle']}" for row in found["links"] if row["obstacle"])
        or "none",
        "accuracy": number(found["accuracy"], ".4f"),
        "loss": number(found["loss"], ".4f"),
        **{label: Text(text) for label, text in scores.lines(found.get("scores")).items()},
        "privacy": _privacy(found["privacy"]),
        "Goodhart's law": f"{found['goodhart']['verdict']}, from {found['goodhart']['pairs']} evaluations",
        **{f"least {row['name']}": f"{_least(row)} = {row['formula']}, {row['status']}" for row in found["limits"]},
        "faults": faults or "none",
        "banned": ", ".join(found["banned"]) or "none",
        "proven to equivocate": ", ".join(found["evidence"]) or "none",
        "network": f"{found['network'][:16]}, from step {found['first_step']} on",
        "open changes": "\n".join(map(_open_change, found["proposals"])) or "none",
        "sent, received": f"{_mib(found['bytes_sent'])} MiB, {_mib(found['bytes_received'])} MiB",
        "peak memory": f"{found['peak_rss_mib']:.0f} MiB",
    }
    return _pairs(f"{found['name']}, recipe {found['recipe']}", rows)


def evaluation(result: dict[str, Any]) -> Table:
    """The accuracy and loss of a model."""
    rows = {
        "steps": "unknown" if result["step"] is None else f"{result['step']:,}",
        "parameters": f"{result['parameters']:,}",
        **{name: number(value, ".4f") for name, value in result["metrics"].items()},
        "loss": number(result["loss"], ".4f"),
        "test samples": f"{result['samples']:,}",
    }
    if result["averaged"]:
        rows["note"] = "your metric is a mean over parts of the samples"
    return _pairs(f"{result['model']}, {result['task']}", rows)


def signed_data(result: dict[str, Any]) -> str:
    """A signed data set and its keys."""
    return (
        f"data        {result['data']}: {result['signed']:,} of {result['samples']:,} samples signed\n"
        f"keys        {result['keys']}: keep it secret\n"
        f"commitment  {result['commitment']}: publish it before the data"
    )


def audits(result: dict[str, Any]) -> Table:
    """The audit of models by taggants."""
    caption = "Below 1e-06 is strong evidence. A high probability does not clear a model."
    table = Table("model", "hits", "probability by chance", caption=caption, caption_justify="left")
    for row in result["models"]:
        table.add_row(row["model"], f"{row['hits']} of {row['keys']}", f"{row['corrected']:.2g}")
    return table


def findings(found: list[dict[str, str]]) -> Table:
    """What `doctor` found."""
    table = Table(show_header=False, box=None)
    for finding in found:
        style = {"good": "green", "note": "yellow", "bad": "bold red"}[finding["verdict"]]
        code = f" [{finding['code']}]" if "." in finding["code"] else ""  # else the check's name is the code
        table.add_row(Text(finding["verdict"], style), finding["check"], Text(finding["message"] + code))
    return table


_PRIVATE = {
    "noise": "noise of a sum of clipped gradients",
    "ratio": "noise to gradient",
    "limit": "the same, at most for the rule",
    "batch": "least batch for the rule",
    "samples": "least samples per node",
    "batch_undefended": "least batch without Byzantine nodes",
    "aimed": "length that an attacker aims",
    "drawn": "samples of a node in a round",
    "surplus": "noise of the sum, times a curator's",
    "false_noise": "noise of an attacker",
}
"""Figures of `p2pnode.testbed.planning.privacy`."""

_WORK = {"carrying": "transfers", "handling": "messages"}


def _duration(seconds: float) -> str:
    return f"{seconds:,.1f} s" if seconds >= 1 else f"{1e3 * seconds:.3g} ms"


def forecast(plan: dict[str, Any]) -> Group:
    """What a network tolerates and costs, and what it cannot have."""
    impossible = f" (not with {plan['nodes']} nodes and f = {plan['f']})"
    recipes = {one["recipe"]: one["when"] + ("" if one["possible"] else impossible) for one in plan["recipes"]}
    advice = _pairs(f"when to choose which recipe; the estimate above is for {plan['recipe']}", recipes)
    return Group(_costs(plan), _guarantees(plan["guarantees"]), advice, _limits(plan["limits"]))


def _guarantees(found: Mapping[str, Sequence[Mapping[str, str]]]) -> Table:
    """See `p2pnode.testbed.planning.guarantees.Guarantees`."""
    about = "only measured: no proof, and runs of some settings only. Try yours with testnet"
    table = Table(show_header=False, title="guarantees", title_justify="left", caption=about, caption_justify="left")
    for kind, label in (("proven", "proven"), ("assumed", "assumed"), ("measured", "only measured")):
        for claim in found[kind]:
            table.add_row(label, claim["name"], claim["meaning"])
    return table


def _limits(found: Sequence[Mapping[str, Any]]) -> Table:
    """What nobody can beat: see `p2pnode.aggregation.limits.Limit`."""
    about = "G: how far honest vectors are from their mean (root mean square)"
    table = Table(title="limits that no rule can beat", title_justify="left", caption=about, caption_justify="left")
    for name in ("what", "least", "formula", "status", "source"):
        table.add_column(name, overflow="fold")
    for row in found:
        table.add_row(row["name"], _least(row), row["formula"], row["status"], row["source"])
    return table


def _least(limit: Mapping[str, Any]) -> str:
    """The value with its unit."""
    value = limit["value"]
    return "no bound" if value is None or value == math.inf else f"{value:.3g} {limit['unit']}".strip()


def _costs(plan: dict[str, Any]) -> Table:
    """What a network tolerates and costs."""
    level, ahead = (plan[key] / 2**20 for key in ("memory_bytes", "memory_ahead_bytes"))
    needs = {name: _mib(nbytes) for name, nbytes in plan["footprint"].items()}
    where = "all on this machine" if plan["link"] is None else f"one machine each, {plan['link'] / 1e6:g} Mbit/s"
    step = "round" if plan["recipe"] == "consensus" else "step"
    rows = {
        f"{one['what']} by {one['rule']} over {one['broadcast']}": (
            f"{one['needs']}, so f ≤ {one['tolerates']} of {plan['nodes']}\n{one['source']}"
        )
        for one in plan["exchanges"]
    } | {
        f"sent and received per {step}": f"{plan['bytes'] / 1e6:.3g} MB, {plan['words']} messages per node",
        "vectors in memory": f"{level:.1f} MiB per node; {ahead:.1f} MiB if all others are an exchange ahead",
        "peak memory": "{training_bytes} MiB to train alone, and {memory_bytes} MiB for the node".format(**needs)
        + (", on the host. The GPU's memory is not forecast" if set(plan.get("devices", ())) - {"cpu"} else ""),
        "home on disk": "{disk_bytes} MiB at the end, {disk_peak_bytes} MiB at most".format(**needs)
        + (f", and {needs['scratch_bytes']} MiB in place of memory" if plan["footprint"].get("scratch_bytes") else ""),
        f"time per {step}": f"{_duration(plan['seconds'])}, {plan['steps_per_second']:.3g} {step}s/s; {where}",
        "training timed on": _timed_on(plan),
        "a node computes": f"{plan['computing_share']:.0%} of the time",
        "without protection": f"{_duration(plan['seconds_undefended'])} (dsgd): × {plan['slowdown']:.2f}",
        f"CPU time per {step}": ", ".join(
            f"{_WORK.get(name, name)} {_duration(seconds)}" for name, seconds in plan["share"].items()
        ),
    }
    if masks := plan.get("secure_aggregation"):
        t, bits = masks["collusion"], 8 * masks["update_bytes"] / plan["parameters"]
        rows["secure aggregation"] = (
            f"t = {t}, of at most {masks['collusion_max']}: "
            f"any {revealing_coalition(t)} members together can read updates\n"
            f"a sum has {masks['least_summed']} updates or more\n"
            f"{bits:.0f} bits a parameter to each peer, and {masks['piece_bytes'] / 1e6:.3g} MB to open the sum"
        ) + f"\n{masks['warning']}" * bool(masks["warning"])
    if closing := plan.get("closing_round"):
        time = "" if closing["seconds"] is None else f"; at least {_duration(closing['seconds'])}"
        rows["--certify, once"] = f"{closing['bytes'] / 1e6:.3g} MB more to send, receive, hold and store{time}"
    if overlap := _overlap(plan):
        rows["overlap"] = overlap
    if proposal := plan["proposal"]:
        choices = " ".join(
            f"--{name.replace('_', '-')}" + ("" if value is True else f" {value}")
            for name, value in proposal["settings"].items()
        )
        rows["proposal"] = f"{choices}: as many gradients in {100 * proposal['ratio']:.2g}% of the time, {_cost(plan)}"
    for name, figure in (plan["privacy"] or {}).items():
        value = "none" if figure["value"] in (None, math.inf) else f"{figure['value']:.3g}"
        rows[_PRIVATE[name]] = f"{value}\n{figure['formula']} ({figure['source']})"
    if plan["privacy"] and "ratio" in plan["privacy"] and "limit" not in plan["privacy"]:
        rows[_PRIVATE["limit"]] = "unknown: the rule has no known constant"
    return _pairs(f"{plan['recipe']} on {plan['task']}: {plan['nodes']} nodes, f = {plan['f']}", rows)


def _timed_on(plan: dict[str, Any]) -> str:
    """Says where the measured steps ran, and how many GPUs the nodes of one machine share."""
    on_gpus = [device for device in plan["devices"] if device != "cpu"]
    if not on_gpus:
        return "the CPU"
    shared = f"; the nodes share {plan['gpus']} GPU{'s' * (plan['gpus'] > 1)}" if plan["link"] is None else ""
    return f"the GPU {', '.join(on_gpus)}{shared}. The CPU time below includes the waits for it"


def _cost(plan: dict[str, Any]) -> str:
    """Of the proposal, in accuracy."""
    found = plan.get("overlap")
    if not found or found["enough"] or plan["proposal"]["settings"].get("local_steps", 0) >= found["local_steps"]:
        return "about as accurate"
    return "perhaps less accurate: the run is too short for rounds that hide the exchange"


def _overlap(plan: dict[str, Any]) -> str | None:
    """See `p2pnode.testbed.planning.hiding.Hiding`."""
    if (found := plan.get("overlap")) is None:
        advice = "only consensus can train during an exchange; plan it with --recipe consensus"
        return advice if plan["link"] and plan["recipe"] != "consensus" else None
    state = "on" if found["planned"] else "off"
    if found["local_steps"] is None:
        return f"{state}; it saves time only between machines, so plan it with --link"
    needs = f"an exchange takes {_duration(found['exchange_seconds'])}, and {found['local_steps']} local steps hide it"
    if found["enough"]:
        verdict = "the rounds have enough"
    else:
        verdict = "the rounds have fewer, so overlap hides less or costs some accuracy"
    proposed = found["planned"] or plan["proposal"]
    return f"{state}; {needs}\n{verdict}" + ("" if proposed else "\n--overlap would save less than 5% of the time")


def simulation(result: dict[str, Any]) -> Table:
    """The result of many simulated runs."""
    rows: dict[str, str | Text] = {
        "runs": f"{result['runs']:,}",
        "violations": Text(str(result["violations"]), style="bold red" if result["violations"] else "green"),
        "deliveries": f"{result['deliveries']:,}",
        "messages": _relative(result["messages"], result["quiet_messages"]),
        "bytes": _relative(result["bytes"], result["quiet_bytes"]),
        "virtual time": f"{result['virtual_seconds']:,.0f} s",
        "time": f"{result['wall_seconds']:.1f} s",
        "equivocation proven": f"in {result['convicted']:,} runs",
    }
    if result["accuracy_min"] is not None:
        least, mean = (number(result[key], ".4f") for key in ("accuracy_min", "accuracy_mean"))
        rows["accuracy"] = f"{least} at least, {mean} on average"
    if "backdoor_success" in result:
        rows["backdoor"] = _backdoor(result)
    rows["trace digest"] = result["trace_digest"]
    title = f"{result['recipe']}: {result['nodes']} nodes, {result['byzantine']} Byzantine, f = {result['f']}"
    return _pairs(title, rows)


def violations(result: dict[str, Any]) -> list[str]:
    """The first runs that broke a guarantee, with the commands that repeat them."""
    lines = [f"seed {one['seed']}: {one['found']}\n  {one['replay']}" for one in result["broken"][:_VIOLATIONS_MAX]]
    more = len(result["broken"]) - _VIOLATIONS_MAX
    return lines + ([f"and {more} more"] if more > 0 else [])


def _relative(count: int, fault_free: int) -> str:
    return f"{count:,} ({count / fault_free:.2f} × fault-free runs)"


def _live_table(nodes: "list[NodeView]", plan: "TestnetConfig") -> Table:
    table = Table(title=f"{plan.nodes} nodes, {plan.byzantine} Byzantine", title_justify="left")
    for name in ("node", "step", "loss", "accuracy", "phase", "waiting for"):
        table.add_column(name, justify="right" if name in ("step", "loss", "accuracy") else "left")
    for node in nodes:
        found = node.status
        table.add_row(
            Text(node.name) if node.honest else Text(f"{node.name} (Byzantine)", style="red"),
            f"{node.result['steps'] if node.result else found.get('step', 0)} / {plan.values['training']['steps']}",
            number(found.get("loss"), ".4f"),
            number(found.get("accuracy"), ".4f"),
            _end(node.exit) if node.exit is not None else _long_work(node) or found.get("phase", "starting"),
            "" if node.exit is not None else few(found.get("waiting_for", [])),
        )
    return table


def _long_work(node: "NodeView") -> str | None:
    """What a node does, if it starts or its phase is long enough to read about."""
    from p2pnode.testbed.testnet.supervision import work_of

    if not node.status and node.pid is None:
        return "waits for torch and the task to load"
    return work_of(node) if not node.status or node.status.get("phase_seconds", 0) >= 1 else None


def _line(nodes: "list[NodeView]", plan: "TestnetConfig") -> str:
    known = [node for node in nodes if node.honest and node.exit is None and node.status]
    if not known and any(node.honest and node.result for node in nodes):
        return "finishing"
    if not known:
        return "starting" + "".join(f", {one.name} {work}" for one in nodes[:1] if (work := _long_work(one)))
    slowest = min(known, key=lambda node: node.step)
    accuracies = [node.status["accuracy"] for node in known if node.status["accuracy"] is not None]
    accuracy = f", accuracy {number(min(accuracies), '.4f')} at least" if accuracies else ""
    missing = slowest.status["waiting_for"]
    waiting = f", {slowest.name} waits for {few(missing)}" if missing else ""
    waiting += next((f", {node.name} {work}" for node in (slowest, *known) if (work := _long_work(node))), "")
    if slowest.status["phase"] == "evaluating":
        waiting = f", {slowest.name} tests its final model"
    return f"step {slowest.step} of {plan.values['training']['steps']}{accuracy}{waiting}"


def number(value: float | None, form: str) -> str:
    """The formatted number, in scientific notation if it would read 0 but is not, or a dash for None."""
    if value is None:
        return "–"
    text = f"{value:{form}}"
    return text if not value or text.strip("-0.") else f"{value:.1e}"


def _mib(value: int | None) -> str:
    return "–" if value is None else f"{value / 2**20:.1f}"


def _late(row: dict[str, Any]) -> str:
    waited = f"waited {row['seconds']:.1f} s, expected {row['deadline']:.1f} s"
    return f"{row['peer']}, slot {_slot(row)}: {waited}; {_last_message(row['last_message'])}"


def _waiting(found: dict[str, Any] | None) -> str:
    """How many vectors have arrived, and a line for each missing one."""
    if found is None:
        return "none"
    lines = [f"{found['received']} of {found['needed']} vectors received"]
    for row in found["missing"]:
        state = "".join([", late" if row["late"] else "", "" if row["connected"] else ", not connected"])
        lines.append(f"{row['peer']}{state}: no {row['missing_part']} yet; {_last_message(row['last_message'])}")
    return "\n".join(lines)


def _last_message(message: dict[str, Any] | None) -> str:
    if message is None:
        return "no message yet"
    slot = f" of slot {_slot(message)}" if "step" in message else ""
    return f"last message: {message['what']}{slot}, {message['seconds']:.1f} s ago"


def _slot(place: dict[str, Any]) -> str:
    """Step, exchange and sub-round."""
    return f"{place['step']}.{place['exchange']}.{place['sub_round']}"


def few(words: Sequence[str], most: int = 2) -> str:
    """The first words, and the number of further ones."""
    return ", ".join([*words[:most], *([f"+{len(words) - most}"] if len(words) > most else [])])


def _end(code: int) -> str:
    return "done" if code == 0 else f"ended: {_exit(code)}"


def _exit(code: int | None) -> str:
    return "–" if code is None else f"signal {-code}" if code < 0 else str(code)
