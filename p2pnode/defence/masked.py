"""The default of `consensus` under masks, where a member knows only the sum of the updates, and a vote on their length.

Each sender has proven that its update is within the round's bound. The median of the vote, as far as f+2 votes reach
it, is the next bound and the usual length of the outer step. `docs/specification/secure-aggregation.md` has the
formulas.
"""

from functools import partial
from typing import Protocol

from p2pnode.arrays.vectors import Vector
from p2pnode.defence.stages.spikes import cut_spikes
from p2pnode.defence.stages.tensor_norm import TensorNorm


class OpenedSum(Protocol):
    """The part of `p2pnode.masking.opening.Sum` that the defence reads."""

    def mean(self, bound: float) -> Vector: ...

    def byzantine_length(self, bound: float) -> float: ...


def bounded_mean(total: OpenedSum, bound: float, norm: TensorNorm, model: Vector) -> Vector:
    """Returns the aggregate of updates to this model, which their senders have clipped to `bound` in this norm."""
    mean = total.mean(bound)
    cut_spikes(mean, total.byzantine_length(bound), partial(norm.multiplied_at, model))
    return norm.divide(mean)
