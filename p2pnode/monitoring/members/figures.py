"""The running means that a node keeps of each member. The tally stores them, so that they outlast a restart."""

from dataclasses import dataclass, field
from typing import Annotated

from pydantic import Field

from p2pnode.outputs.account import Trait

RECENT_STEPS = 8
"""The recent mean covers about so many of the latest steps that the node has examined."""

_LASTING_LOOKS = 5 * RECENT_STEPS

VALUE_MAX = 100
"""No measure exceeds this. A file with a larger value is damaged."""

_Value = Annotated[float, Field(ge=-VALUE_MAX, le=VALUE_MAX)]
_Count = Annotated[int, Field(ge=0, lt=2**63)]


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
    steps: _Count = 0
    covered: _Count = 0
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


@dataclass(frozen=True, slots=True)
class Period:
    """A time in which a member stood out in one way.

    Args:
        last_step: The last step in which the node found that.
        first_look, last_look: The number of the member's examined steps at its beginning and at its end.
        value, usual: The member's figure and the others' median, when they were farthest apart.
        is_sudden: Whether its trend showed that. A trend fades, although the change that it shows may last.
    """

    last_step: _Count
    first_look: _Count
    last_look: _Count
    value: _Value
    usual: _Value
    is_sudden: bool = False

    @property
    def gravity(self) -> float:
        """It grows with the period's length. A sudden change counts as a long period."""
        return self.is_sudden + (self.last_look - self.first_look) / _LASTING_LOOKS


@dataclass(slots=True)
class Figures:
    """All measures of one member; see `MemberAccountJson`. The length is held as its logarithm."""

    weight: Mean = field(default_factory=Mean)
    pull: Mean = field(default_factory=Mean)
    trained: Mean = field(default_factory=Mean)
    length: Mean = field(default_factory=Mean)
    agreement: Mean = field(default_factory=Mean)
    response: Mean = field(default_factory=Mean)
    trend: Mean = field(default_factory=Mean)
    """How far its trend has opposed the others'. Agreement counts as 0, because it is high while the model learns."""
    periods: dict[Trait, dict[_Count, Period]] = field(default_factory=dict)
    """Some of the times in which it stood out, by their first steps."""
