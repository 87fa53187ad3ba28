"""Shows the forecast of `p2pnode plan`."""

import math
from collections.abc import Sequence
from decimal import Decimal

from rich.console import Group
from rich.table import Table

from p2pnode.cli.rendering.cells import (
    least_value,
    pairs,
)
from p2pnode.outputs.forecast import ForecastJson, GuaranteesJson, OverlapAdviceJson, ProposedSettingsJson
from p2pnode.outputs.insight import LimitJson
from p2pnode.protocols.committee import revealing_coalition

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


def _figure(value: float, digits: int = 3) -> str:
    """Rounds a number to so many significant digits, and writes it without an exponent."""
    return f"{Decimal(f'{value:.{digits}g}'):,f}"


def _duration(seconds: float) -> str:
    return f"{seconds:,.1f} s" if seconds >= 1 else f"{_figure(1e3 * seconds)} ms"


def _traffic(nbytes: int) -> str:
    unit, size = next(((unit, size) for unit, size in (("TB", 1e12), ("GB", 1e9)) if nbytes >= size), ("MB", 1e6))
    return f"{_figure(nbytes / size)} {unit}"


def _space(nbytes: int) -> str:
    unit, size = next(
        ((unit, size) for unit, size in (("TiB", 2**40), ("GiB", 2**30)) if nbytes >= size), ("MiB", 2**20)
    )
    return f"{nbytes / size:,.1f} {unit}"


def forecast(plan: ForecastJson) -> Group:
    """What a network tolerates and costs, and what it cannot have."""
    impossible = f" (not with {plan['nodes']} nodes and f = {plan['f']})"
    recipes = {one["recipe"]: one["when"] + ("" if one["possible"] else impossible) for one in plan["recipes"]}
    advice = pairs(f"when to choose which recipe; the estimate above is for {plan['recipe']}", recipes)
    return Group(_costs(plan), _guarantees(plan["guarantees"]), advice, _limits(plan["limits"]))


def _guarantees(found: GuaranteesJson) -> Table:
    about = "only measured: no proof, and runs of some settings only. Try yours with testnet"
    table = Table(show_header=False, title="guarantees", title_justify="left", caption=about, caption_justify="left")
    kinds = {"proven": found["proven"], "assumed": found["assumed"], "only measured": found["measured"]}
    for label, claims in kinds.items():
        for claim in claims:
            table.add_row(label, claim["name"], claim["meaning"])
    return table


def _limits(found: Sequence[LimitJson]) -> Table:
    """What nobody can beat: see `p2pnode.aggregation.limits.Limit`."""
    about = "G: how far honest vectors are from their mean (root mean square)"
    table = Table(title="limits that no rule can beat", title_justify="left", caption=about, caption_justify="left")
    for name in ("what", "least", "formula", "status", "source"):
        table.add_column(name, overflow="fold")
    for row in found:
        table.add_row(row["name"], least_value(row), row["formula"], row["status"], row["source"])
    return table


def _costs(plan: ForecastJson) -> Table:
    """What a network tolerates and costs."""
    level, ahead = _space(plan["memory_bytes"]), _space(plan["memory_ahead_bytes"])
    needs = {name: _space(nbytes) for name, nbytes in plan["footprint"].items()}
    where = "all on this machine" if plan["link"] is None else f"one machine each, {plan['link'] / 1e6:g} Mbit/s"
    step = "round" if plan["recipe"] == "consensus" else "step"
    training = (
        f"{needs['training_bytes']} to train alone" if plan["footprint"]["training_bytes"] else "that of training"
    )
    rows = {
        f"{one['what']} by {one['rule']} over {one['broadcast']}": (
            f"{one['needs']}, so f ≤ {one['tolerates']} of {plan['nodes']}\n{one['source']}"
        )
        for one in plan["exchanges"]
    } | {
        f"sent and received per {step}": f"{_traffic(plan['bytes'])}, {plan['words']} messages per node",
        "vectors in memory": f"{level} per node; {ahead} if all others are an exchange ahead",
        "peak memory": f"{training}, and {needs['memory_bytes']} for the node"
        + (", on the host. The GPU's memory is not forecast" if set(plan.get("devices", ())) - {"cpu"} else ""),
        "home on disk": "{disk_bytes} at the end, {disk_peak_bytes} at most".format(**needs)
        + (f", and {needs['scratch_bytes']} in place of memory" if plan["footprint"].get("scratch_bytes") else ""),
        f"time per {step}": f"{_duration(plan['seconds'])}, {_figure(plan['steps_per_second'])} {step}s/s; {where}",
        "training timed on": _timed_on(plan),
        "a node computes": f"{plan['computing_share']:.0%} of the time",
        "without protection": f"{_duration(plan['seconds_undefended'])} (dsgd): × {plan['slowdown']:.2f}",
        f"CPU time per {step}": ", ".join(
            f"{_WORK.get(name, name)} {_duration(seconds)}" for name, seconds in plan["share"].items()
        ),
    }
    if not plan["devices"]:
        del rows["a node computes"]
    if masks := plan.get("secure_aggregation"):
        t, bits = masks["collusion"], 8 * masks["update_bytes"] / plan["parameters"]
        rows["secure aggregation"] = (
            f"t = {t}, of at most {masks['collusion_max']}: "
            f"any {revealing_coalition(t)} members together can read updates\n"
            f"a sum has {masks['least_summed']} updates or more\n"
            f"{bits:.0f} bits a parameter to each peer, and {_traffic(masks['piece_bytes'])} to open the sum"
        ) + f"\n{masks['warning']}" * bool(masks["warning"])
    if codec := plan.get("differences"):
        rows["codec"] = f"{codec} differences; the first step sends whole models, as dsgd always does"
    if closing := plan.get("closing_round"):
        time = "" if closing["seconds"] is None else f"; at least {_duration(closing['seconds'])}"
        rows["--certify, once"] = f"{_traffic(closing['bytes'])} more to send, receive, hold and store{time}"
    if overlap := _overlap(plan):
        rows["overlap"] = overlap
    if proposal := plan["proposal"]:
        choices = " ".join(
            f"--{name.replace('_', '-')}" + ("" if value is True else f" {value}")
            for name, value in proposal["settings"].items()
        )
        cost = _cost(proposal, plan.get("overlap"))
        rows["proposal"] = f"{choices}: as many gradients in {_figure(100 * proposal['ratio'], 2)}% of the time, {cost}"
    for name, figure in (plan["privacy"] or {}).items():
        value = "none" if figure["value"] in (None, math.inf) else f"{figure['value']:.3g}"
        rows[_PRIVATE[name]] = f"{value}\n{figure['formula']} ({figure['source']})"
    if plan["privacy"] and "ratio" in plan["privacy"] and "limit" not in plan["privacy"]:
        rows[_PRIVATE["limit"]] = "unknown: the rule has no known constant"
    return pairs(f"{plan['recipe']} on {plan['task']}: {plan['nodes']} nodes, f = {plan['f']}", rows)


def _timed_on(plan: ForecastJson) -> str:
    """Says where the measured steps ran, and how many GPUs the nodes of one machine share."""
    if not plan["devices"]:
        return "nothing: add the time of your local steps, or plan with your script"
    on_gpus = [device for device in plan["devices"] if device != "cpu"]
    if not on_gpus:
        return "the CPU"
    shared = f"; the nodes share {plan['gpus']} GPU{'s' * (plan['gpus'] > 1)}" if plan["link"] is None else ""
    return f"the GPU {', '.join(on_gpus)}{shared}. The CPU time below includes the waits for it"


def _cost(proposal: ProposedSettingsJson, overlap: OverlapAdviceJson | None) -> str:
    """Says what the proposal costs in accuracy."""
    local_steps = int(proposal["settings"].get("local_steps", 0))
    if not overlap or overlap["enough"] or local_steps >= (overlap["local_steps"] or 0):
        return "perhaps a little less accurate" if proposal["settings"].get("overlap") else "about as accurate"
    return "perhaps less accurate: the run is too short for rounds that hide the exchange"


def _overlap(plan: ForecastJson) -> str | None:
    """Says what overlap can do for the network, or returns None if there is nothing to say."""
    if (found := plan.get("overlap")) is None:
        return None
    state = "on" if found["planned"] else "off"
    if found["local_steps"] is None or found["exchange_seconds"] is None:
        return f"{state}; it saves time only between machines, so plan it with --link"
    needs = f"an exchange takes {_duration(found['exchange_seconds'])}, and {found['local_steps']} local steps hide it"
    if found["enough"]:
        verdict = "the rounds have enough"
    else:
        verdict = "the rounds have fewer local steps, so sites still wait, or run far ahead and lose accuracy"
    proposed = found["planned"] or plan["proposal"]
    return f"{state}; {needs}\n{verdict}" + ("" if proposed else "\n--overlap would save less than 5% of the time")
