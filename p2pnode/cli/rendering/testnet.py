"""Shows the summary of a finished testnet."""

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from rich import box
from rich.table import Table
from rich.text import Text

from p2pnode.cli import scores
from p2pnode.cli.console import fits
from p2pnode.cli.rendering.cells import backdoor_success, exit_code, few, mib, privacy_spent, used_by_peers
from p2pnode.cli.rendering.headlines import Headlines
from p2pnode.monitoring.headlines import Observation, headlines
from p2pnode.monitoring.members.words import account_in, describe_effect
from p2pnode.monitoring.situation.words import unit_of
from p2pnode.outputs.joining import JoinedSiteJson
from p2pnode.outputs.preferred import VERDICT_CODE
from p2pnode.outputs.summary import (
    AlarmsJson,
    AttackerJson,
    HonestNodeJson,
    LeaveOneOutJson,
    NewtonJson,
    SplitJson,
    SummaryJson,
)
from p2pnode.sitedata.wording import counted
from p2pnode.system.user_text import number

_WEIGHT_CODES = ("run.weight-capped", "run.weights-slow-learning")

_FIGURE = re.compile(r"('[^' ][^']*')|[0-9][0-9.,]*")
"""A number, or else a quoted name, whose digits are no figures."""


def opening(result: SummaryJson) -> Headlines:
    """Returns the headlines of a finished testnet: its first failure, the proven members, and those that stand out."""
    failure = next(iter(result["failures"]), None)
    seen = Observation("the testnet", proofs=result["proofs"], failure=failure, account=result.get("account"))
    return Headlines(headlines([seen]))


def summary(result: SummaryJson, width: int) -> Table:
    """The honest nodes of a finished testnet, for a terminal of `width` columns."""
    byzantine = f"{result['byzantine']} Byzantine ({result['attack']})" if result["byzantine"] else "all honest"
    exchanges = "\n".join(
        f"each {one['what']} travels by {one['broadcast']}, and {one['rule']} combines them"
        for one in result["exchanges"]
    )
    if codec := result.get("differences"):
        exchanges += f"\neach model is rounded to an {codec} difference from its sender's last one"
    if t := result.get("collusion"):
        exchanges = f"mean of masked, bounded updates, hidden from t = {t}"
        exchanges += ", with shared noise" * bool(result.get("shared_noise"))
    title = (
        f"{result['recipe']} on {result['task']}: {counted(result['nodes'], 'node')}, {byzantine}, f = {result['f']}"
    )
    legend = (
        "accuracy, loss: on all test data; on the way, a task scores a part\n"
        "used: the share of the steps in which the peers used its update\n"
        "MiB: the traffic out and in, and the peak of the node's memory"
    )
    table = Table(
        title=f"{title}\n{exchanges}",
        title_justify="left",
        caption=legend,
        caption_justify="left",
        box=box.SIMPLE_HEAD,
        show_edge=False,
        pad_edge=False,
    )
    table.add_column("node", overflow="fold")  # A long name takes several lines, so that no figure is cut.
    for name in ("accuracy", "loss", "steps", "used", "MiB\nout", "MiB\nin", "MiB\npeak", "exit"):
        table.add_column(name, justify="right", no_wrap=True)
    for node in result["honest"]:
        table.add_row(
            node["name"],
            number(node["accuracy"], ".4f"),
            number(node["loss"], ".4f" if abs(node["loss"] or 0) < 1e4 else ".2e"),
            str(node["steps"]),
            used_by_peers(node.get("used_by_peers"), "{0}"),
            mib(node["bytes_sent"]),
            mib(node["bytes_received"]),
            number(node["peak_rss_mib"], ".0f"),
            exit_code(node["exit"]),
        )
    for padding in ((0, 0, 0, 1), (0, 0, 0, 0)):  # The box itself puts one space between two columns.
        if not fits(table, width):
            table.padding = padding
    return table


def _once_each(found: Iterable[tuple[str, str, object]]) -> dict[str, str]:
    """Takes kinds, nodes and texts. Each kind gets the text of its first node, and the names of the other nodes."""
    kinds: dict[str, dict[str, object]] = {}
    for kind, node, text in found:
        kinds.setdefault(kind, {}).setdefault(node, text)
    lines = {}
    for kind, by_node in kinds.items():
        first, *others = by_node
        lines[kind] = f"{first}: {by_node[first]}" + f". Likewise {few(others, 8)}" * bool(others)
    return lines


def warning_lines(nodes: Sequence[HonestNodeJson]) -> list[str]:
    """Returns a line for each reason why sites count less than they should."""
    found: list[tuple[str, str, object]] = []
    for node in nodes:
        if (used := node.get("used_by_peers")) and (problem := used.get("problem")):
            found.append((problem, node["name"], used["warning"]))
        of_weights = (one for one in node.get("findings") or () if one["code"] in _WEIGHT_CODES)
        found += [("weights", node["name"], one["message"]) for one in of_weights]
    return [f"{label:<13} {line}" for label, line in _once_each(found).items()]


def verdicts(nodes: Sequence[HonestNodeJson]) -> Iterable[str]:
    """Returns each kind of verdict once. A preferred model opens the summary instead."""
    return _once_each(
        (one["code"], node["name"], f"{one['message']} [{one['code']}]")
        for node in nodes
        for one in node.get("findings") or ()
        if one["code"].startswith("verdict.") and one["code"] != VERDICT_CODE
    ).values()


def notes(result: SummaryJson) -> list[str]:
    """Returns the nodes' notes. Those on data that differ only in their figures are one; the summary's file has all."""
    of_data = (
        (_FIGURE.sub(r"\1", note), node, note) for node, own in result.get("data_notes", {}).items() for note in own
    )
    return [*_once_each(of_data).values(), *result.get("script_notes", ()), *result.get("device_notes", ())]


def calibration_lines(nodes: Sequence[HonestNodeJson], sites: Sequence[JoinedSiteJson] = ()) -> list[str]:
    """Returns a heading, and a line for each site that has measured its calibration. `sites` name their tables."""
    found = {node["name"]: one for node in nodes if (one := node.get("calibration"))}
    if not found:
        return []
    from p2pnode.sitedata.evaluation import measures  # it loads numpy

    of = next(iter(found.values()))["of"]
    form, width = measures.number_format(of), max(map(len, found))
    tables = {site["name"]: site["table"] for site in sites}
    lines = [f"calibration   the mean of {of} on each site's test rows"]
    for name, calibration in found.items():
        mean = calibration["overall"]
        line = f"{name:<{width}} {mean['predicted']:{form}} predicted, {mean['observed']:{form}} observed"
        if calibration["biased"]:
            line += ": too high" if mean["predicted"] > mean["observed"] else ": too low"
            line += f" for {tables[name]}" if tables.get(name) else ""
        lines.append(f"{'':<13} {line}")
    if any(calibration["biased"] for calibration in found.values()):
        lines.append(f"{'':<13} {measures.remedy(of)}")
    return lines


def perturbations(result: SummaryJson) -> Table:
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


def _partition(split: SplitJson | None) -> str:
    """The sizes of both sides, and whether one of them could go on."""
    if split is None:
        return ""
    sides = " | ".join(map(str, split["sides"]))
    if max(split["sides"]) >= split["quorum"]:
        return f"\n{sides} nodes; one side has a quorum of {split['quorum']}"
    stepped = f"stepped: {', '.join(split['stepped'])}" if split["stepped"] else "no node stepped"
    return f"\n{sides} nodes; no side has a quorum of {split['quorum']}: {stepped}"


def closing(result: SummaryJson, path: Path) -> Text:
    """The result of a finished testnet in a few lines."""
    rate = number(result["steps_per_second"], ".1f")
    accused = sorted({row["accused"] for row in result["evidence"]})
    proof = f"against {', '.join(accused)}, {counted(len(result['evidence']), 'file')}" if accused else "none"
    expelled = [one["accused"] for one in result.get("proofs", ()) if one["expelled"]]
    least, mean = number(result["accuracy_min"], ".4f"), number(result["accuracy_mean"], ".4f")
    alarms = result["leave_one_out"].get("alarms") if "leave_one_out" in result else None
    compared = result["joining"]["sites"] if "joining" in result else ()
    lines = [
        f"accuracy      {least} at least, {mean} on average",
        *([f"backdoor      {_backdoor(result['backdoor_success'], alarms)}"] if "backdoor_success" in result else []),
        *_alarm_lines(alarms),
        *_metrics(result["honest"]),
        *(f"{label:<13} {text}" for label, text in scores.lines(result.get("scores")).items()),
        *calibration_lines(result["honest"], compared),
        f"disagreement  {number(result['disagreement'], '.4f')}",
        *([f"model         {convergence(result['newton'])}"] if "newton" in result else []),
        *_certified(result["honest"]),
        *_set_lines(result.get("leave_one_out")),
        *[f"privacy       {privacy_spent(node['privacy'])}" for node in result["honest"][:1] if node["privacy"]],
        *_devices(result.get("devices", {})),
        f"time          {result['seconds']:.1f} s, first step after {result['startup_seconds']:.1f} s, {rate} steps/s",
        *[f"{row['name']:<13} {_attacker(row, result)}" for row in result["attackers"]],
        *warning_lines(result["honest"]),
        f"evidence      {proof}",
        *([f"expelled      {', '.join(expelled)}"] if expelled else []),
        f"summary       {path}",
    ]
    return Text("\n".join(lines))


def convergence(fit: NewtonJson) -> str:
    state = "converged" if fit["converged"] else "had not converged"
    return f"{state} after {counted(fit['steps'], 'step')} of Newton's method"


def _certified(nodes: Sequence[HonestNodeJson]) -> list[str]:
    signed = [bool(node["certified"]) for node in nodes if node.get("certified") is not None]
    return [f"certified     the model of {sum(signed)} of {counted(len(nodes), 'honest node')}"] if signed else []


def _set_lines(found: LeaveOneOutJson | None) -> list[str]:
    """Returns the line about the runs that each leave one site out, if the testnet has them."""
    if found is None:
        return []
    main, *others = found["runs"]
    state = "complete" if found["complete"] else "incomplete"
    state += " and certified" if found["certified"] else ", and not certified at every honest node"
    seconds = ", ".join(f"{run['seconds']:.1f}" for run in others)
    times = f"the main run took {main['seconds']:.1f} s, the {len(others)} without a site {seconds} s"
    return [f"leave one out {state}; {times}"]


def _metrics(nodes: Sequence[HonestNodeJson]) -> list[str]:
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


def _backdoor(success: float, alarms: AlarmsJson | None) -> str:
    text = backdoor_success(success)
    return f"{text}, and on {alarms['success_without_alarm']:.1%} without an alarm" if alarms else text


def _alarm_lines(alarms: AlarmsJson | None) -> list[str]:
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


def _attacker(row: AttackerJson, result: SummaryJson) -> str:
    rule = "bounded sum" if result.get("collusion") else result["exchanges"][0]["rule"]
    unit = unit_of(result.get("scores")) if row["exchanges"] == result["steps"] else "exchange"
    text = f"its false vectors reached the {rule} in {row['aggregated']} of {counted(row['exchanges'], unit)}"
    seen = (one for one in account_in(result)["members"] if one["name"] == row["name"])
    return "; ".join([text, *(clause for one in seen for clause in describe_effect(one["weight"], one["pull"]))])
