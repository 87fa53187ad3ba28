"""Defines the message that reports to a peer how often, and with what weight, its vectors were aggregated."""

from dataclasses import dataclass

FULL_WEIGHT = 1000
"""The integer by which a usage report states that a vector had its full weight, as it has in a plain mean.

Reports state weights in thousandths, because messages carry no floating-point numbers.
"""

RARELY = 0.25
"""The share of the steps below which a site counts as shut out, because its peers rarely aggregate its vectors."""

STEPS_MIN = 8
"""The fewest steps that a usage report must cover before it can justify a warning."""


@dataclass(frozen=True, slots=True)
class Usage:
    """The message that reports how often, and with what weight, its sender aggregated the receiver's vectors.

    Args:
        steps: the number of the sender's recent steps in which it could have aggregated the receiver's vector.
        counted: the number of those steps in which the sender did aggregate that vector.
        examined: the number of counted steps in which the sender measured the vector's weight in the aggregate.
        weight: the mean of the measured weights, from 0 to `FULL_WEIGHT`, which stands for the weight in a plain mean.
    """

    steps: int
    counted: int
    examined: int
    weight: int

    @property
    def uncounted(self) -> int:
        return self.steps - self.counted

    @property
    def shut_out(self) -> bool:
        """Returns whether the report shows that its sender rarely aggregates the receiver's vectors.

        That is so if it covers at least `STEPS_MIN` steps, and the receiver counted in less than the share `RARELY` of
        them.
        """
        return self.steps >= STEPS_MIN and self.counted < RARELY * self.steps
