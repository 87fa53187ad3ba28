"""Shows the short results of `evaluate`, `taggants`, `doctor` and `simulate`."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from rich.table import Table
from rich.text import Text

from p2pnode.cli.rendering.cells import backdoor_success, pairs
from p2pnode.findings import FindingJson
from p2pnode.outputs.export import MeasuredJson
from p2pnode.system.user_text import number

if TYPE_CHECKING:
    from p2pnode.taggants.signing import SignedDataJson
    from p2pnode.taggants.suspects import AuditsJson
    from p2pnode.testbed.simulation.sweep import SweepJson

_VIOLATIONS_MAX = 5
"""Violations shown; `--json` has all."""


def evaluation(result: MeasuredJson) -> Table:
    """The accuracy and loss of a model."""
    rows = {
        "steps": "unknown" if result["step"] is None else f"{result['step']:,}",
        **({"model of round": f"{result['best_round']:,}"} if "best_round" in result else {}),
        "parameters": f"{result['parameters']:,}",
        **{name: number(value, ".4f") for name, value in result["metrics"].items()},
        "loss": number(result["loss"], ".4f"),
        "test samples": f"{result['samples']:,}",
    }
    if result["averaged"]:
        rows["note"] = "your metric is a mean over parts of the samples"
    return pairs(f"{result['model']}, {result['task']}", rows)


def signed_data(result: SignedDataJson) -> str:
    """A signed data set and its keys."""
    return (
        f"data        {result['data']}: {result['signed']:,} of {result['samples']:,} samples signed\n"
        f"keys        {result['keys']}: keep it secret\n"
        f"commitment  {result['commitment']}: publish it before the data"
    )


def audits(result: AuditsJson) -> Table:
    """The audit of models by taggants."""
    caption = "Below 1e-06 is strong evidence. A high probability does not clear a model."
    table = Table("model", "hits", "probability by chance", caption=caption, caption_justify="left")
    for row in result["models"]:
        table.add_row(row["model"], f"{row['hits']} of {row['keys']}", f"{row['corrected']:.2g}")
    return table


def findings(found: Sequence[FindingJson]) -> Text:
    """What `doctor` found. Each finding stays on one line, so that the command in its remedy can be copied."""
    width, lines = max((len(finding["check"]) for finding in found), default=0), []
    for finding in found:
        style = {"good": "green", "note": "yellow", "bad": "bold red"}[finding["verdict"]]
        code = f" [{finding['code']}]" if "." in finding["code"] else ""  # else the check's name is the code
        rest = f"  {finding['check']:{width}}  {finding['message']}{code}"
        lines.append(Text.assemble((f"{finding['verdict']:4}", style), rest))
    return Text("\n").join(lines)


def simulation(result: SweepJson) -> Table:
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
        least, mean = number(result["accuracy_min"], ".4f"), number(result["accuracy_mean"], ".4f")
        rows["accuracy"] = f"{least} at least, {mean} on average"
    if "backdoor_success" in result:
        rows["backdoor"] = backdoor_success(result["backdoor_success"])
    rows["trace digest"] = result["trace_digest"]
    title = f"{result['recipe']}: {result['nodes']} nodes, {result['byzantine']} Byzantine, f = {result['f']}"
    return pairs(title, rows)


def violations(result: SweepJson) -> list[str]:
    """The first runs that broke a guarantee, with the commands that repeat them."""
    lines = [f"seed {one['seed']}: {one['found']}\n  {one['replay']}" for one in result["broken"][:_VIOLATIONS_MAX]]
    more = len(result["broken"]) - _VIOLATIONS_MAX
    return lines + ([f"and {more} more"] if more > 0 else [])


def _relative(count: int, fault_free: int) -> str:
    """A node without peers sends nothing, so there is no ratio."""
    return f"{count:,} ({count / fault_free:.2f} × fault-free runs)" if fault_free else f"{count:,}"
