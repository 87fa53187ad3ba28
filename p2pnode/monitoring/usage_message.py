"""Defines the message by which a node reports to a peer how it used the peer's vectors."""

from dataclasses import dataclass

FULL_WEIGHT = 1000
"""The weight of a vector in a plain mean, in a report."""

RARELY = 0.25
"""A site that counts in a smaller share of the steps is shut out."""

STEPS_MIN = 8
"""A report that covers fewer steps justifies no warning."""


@dataclass(frozen=True, slots=True)
class Usage:
    """The message that reports how its sender used the receiver's vectors.

    Args:
        steps: the sender's latest steps in which the receiver could have counted.
        counted: those in which it aggregated the receiver's vector.
        examined: those of them in which it measured the vector's weight.
        weight: the mean of these weights, up to `FULL_WEIGHT`.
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
        return self.steps >= STEPS_MIN and self.counted < RARELY * self.steps
