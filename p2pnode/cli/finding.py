"""What `doctor` finds."""

from dataclasses import dataclass
from typing import Literal

Verdict = Literal["good", "note", "bad"]


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check.

    Args:
        verdict: "good", "note" (the node can run) or "bad" (it cannot, or not with its peers).
        message: with a remedy for every problem.
    """

    check: str
    verdict: Verdict
    message: str
