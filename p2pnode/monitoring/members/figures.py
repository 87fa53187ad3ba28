"""The running means that a node keeps of each member. The tally stores them, so that they outlast a restart."""

from dataclasses import dataclass, field

RECENT_STEPS = 8
"""The recent mean covers about so many of the latest steps that the node has examined."""


@dataclass(slots=True)
class Mean:
    """One measure of one member, over the whole run and recently.

    Args:
        steps: The number of steps in which it was measured.
        signs: The mean number of changing weights on which a step's value rests, if it is of weights.
    """

    whole: float = 0.0
    recent: float = 0.0
    steps: int = 0
    signs: float = 0.0

    def add(self, value: float, signs: float = 0.0) -> None:
        self.steps += 1
        self.whole += (value - self.whole) / self.steps
        self.recent += (value - self.recent) / min(self.steps, RECENT_STEPS)
        self.signs += (signs - self.signs) / self.steps


@dataclass(slots=True)
class Figures:
    """All measures of one member; see `MemberAccountJson`. The length is held as its logarithm."""

    weight: Mean = field(default_factory=Mean)
    trained: Mean = field(default_factory=Mean)
    length: Mean = field(default_factory=Mean)
    agreement: Mean = field(default_factory=Mean)
    response: Mean = field(default_factory=Mean)
