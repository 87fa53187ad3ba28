"""The running means that a node keeps of each member. The tally stores them, so that they outlast a restart."""

from dataclasses import dataclass, field
from typing import Annotated

from pydantic import Field

RECENT_STEPS = 8
"""The recent mean covers about so many of the latest steps that the node has examined."""

VALUE_MAX = 100
"""No measure exceeds this. A file with a larger value is damaged."""

_Value = Annotated[float, Field(ge=-VALUE_MAX, le=VALUE_MAX)]


@dataclass(slots=True)
class Mean:
    """One measure of one member, over the whole run and recently.

    Args:
        steps: The number of steps in which it was measured.
        covered: The number of steps for which these stand.
        signs: The mean number of changing weights on which a step's value rests, if it is of weights.
        variance: That of the values of single steps.
    """

    whole: _Value = 0.0
    recent: _Value = 0.0
    steps: Annotated[int, Field(ge=0, lt=2**63)] = 0
    covered: Annotated[int, Field(ge=0, lt=2**63)] = 0
    signs: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0
    variance: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0

    def add(self, value: float, signs: float = 0.0, *, steps: int = 1) -> None:
        """Adds a value that stands for so many `steps`."""
        self.steps, self.covered = self.steps + 1, max(self.covered, self.steps) + steps
        share, deviation = steps / self.covered, value - self.whole
        self.whole += share * deviation
        self.recent += max(share, 1 / RECENT_STEPS) * (value - self.recent)
        self.signs += share * (signs - self.signs)
        self.variance = (1 - share) * (self.variance + share * deviation**2)


@dataclass(slots=True)
class Figures:
    """All measures of one member; see `MemberAccountJson`. The length is held as its logarithm."""

    weight: Mean = field(default_factory=Mean)
    pull: Mean = field(default_factory=Mean)
    trained: Mean = field(default_factory=Mean)
    length: Mean = field(default_factory=Mean)
    agreement: Mean = field(default_factory=Mean)
    response: Mean = field(default_factory=Mean)
