"""Says whose weights the rule's memory has lowered, and why. The status and a site's report use the same words."""

from collections.abc import Sequence

from p2pnode.outputs.result import LoweredJson
from p2pnode.sitedata.wording import counted

_CAUSES = {
    "sway": "cancelled or steered the aggregate far more than the others’ did",
    "setback": "undid the progress of earlier rounds far more than the others’ did",
    "winning": "kept drawing the most sensitive weights their way, far more than the others’ did",
}


def describe_lowered(lowered: Sequence[LoweredJson] | None) -> list[str]:
    """Returns a line for each member whose weight the rule's memory has lowered, and one on what that means."""
    lines = []
    for one in lowered or ():
        rounds = counted(one["rounds"], "round")
        last = "all of it" if one["factor"] == 1 else _percent_below_all(one["factor"])
        lines.append(
            f"{one['member']} kept {_percent_below_all(one['mean'])} of its weight in {rounds}, and {last} in its last "
            f"one. Its updates {_CAUSES.get(one['cause'], 'differed from the others’')}."
        )
    return lines and [*lines, "This proves no attack: unusual data or settings, or other members, can cause it too."]


def _percent_below_all(share: float) -> str:
    return f"{min(share, 0.99):.0%}"
