"""Prints a testnet's notes on its data: each kind once, and none that the run's own results refute.

Some notes are forecasts: unequal sizes may bias the model, and skewed labels may help an attacker. `init` and a node
can only print them. A testnet of tables also trains on the pooled rows, so it can measure whether the harm occurs.
"""

import re
from collections.abc import Iterator, Mapping, Sequence

from p2pnode.cli.console import print_findings, print_status
from p2pnode.config.class_shares import SKEWED_LABELS
from p2pnode.findings import Finding
from p2pnode.outputs.summary import SummaryJson

_FORECASTS = ("default.unweighted",)

_SAME = 0.01
"""Two models are equally good if no measure, such as the AUC or the Brier score, differs by more."""

_FIGURE = re.compile(r"('[^' ][^']*')|[0-9][0-9.,]*")
"""A number, or else a quoted name, whose digits are no figures."""


class Notes:
    """Holds the forecasts back until the run has ended."""

    def __init__(self) -> None:
        self._forecasts: list[Finding] = []

    def tell(self, finding: Finding) -> None:
        if finding.code in _FORECASTS:
            self._forecasts.append(finding)
        else:
            print_findings([finding])

    def print_after(self, summary: SummaryJson) -> None:
        unharmed = _is_as_good_as_pooled(summary)
        if not unharmed:
            print_findings(self._forecasts)
        withstood = unharmed and summary["byzantine"] > 0
        of_nodes = {
            node: [note for note in notes if not (withstood and note.startswith(SKEWED_LABELS))]
            for node, notes in summary.get("data_notes", {}).items()
        }
        for note in (*_one_of_each_kind(of_nodes), *summary.get("script_notes", ()), *summary.get("device_notes", ())):
            print_status("[yellow]note[/]", note)


def _is_as_good_as_pooled(summary: SummaryJson) -> bool:
    """Whether the run has measured that on all test rows, and has found no bias there."""
    if "joining" not in summary or (everyone := summary["joining"].get("all")) is None:
        return False
    calibration, measures = everyone.get("calibration"), everyone.get("measures", {}).values()
    if not measures or not calibration or calibration["biased"]:
        return False
    return all(one["pooled"] is not None and abs(one["joined"] - one["pooled"]) <= _SAME for one in measures)


def _one_of_each_kind(notes_of: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Notes are of one kind if they differ only in their figures. The summary's file has those of each node."""
    kinds: dict[str, dict[str, str]] = {}
    for node, notes in notes_of.items():
        for note in notes:
            kinds.setdefault(_FIGURE.sub(r"\1", note), {}).setdefault(node, note)
    for by_node in kinds.values():
        (node, note), *others = by_node.items()
        likewise = f". Likewise {', '.join(other for other, _ in others)}" if others else ""
        yield f"{node}: {note}{likewise}"
