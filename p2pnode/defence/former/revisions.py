"""The stages as earlier revisions compute them."""

import math
from collections.abc import Mapping

from p2pnode.arrays.vectors import Vector
from p2pnode.defence.masked import OpenedSum
from p2pnode.defence.stages.outer_step import Direction, OuterStep
from p2pnode.defence.stages.tensor_norm import TensorNorm
from p2pnode.protocols.committee import all_but_faulty, honest_majority_quorum
from p2pnode.protocols.header import PeerId
from p2pnode.updates import kernels


def counted_unless_vetoed(active: Mapping[PeerId, bool], f: int) -> list[PeerId]:
    """Is `members.counted`, except that one more abstaining member can stop a round."""
    members, needed = [member for member in sorted(active) if active[member]], honest_majority_quorum(f)
    if len(members) >= needed:
        return members
    return sorted(active) if len(active) >= needed and len(members) >= all_but_faulty(len(active), f) else []


def mean_with_spikes(total: OpenedSum, bound: float, norm: TensorNorm, model: Vector) -> Vector:
    """Is `masked.bounded_mean` without the cut of spikes."""
    return norm.divide(total.mean(bound))


class UnlimitedOuterStep(OuterStep):
    """Its momentum may make a step longer than a usual update. The rule does not see that momentum."""

    def needs_products(self, step: int) -> bool:
        return False

    def _accelerated(self, step: int, direction: Direction, usual_length: float) -> kernels.Nesterov | None:
        length = math.sqrt(kernels.squared_length(self.momentum))
        if self._jumps(direction, None, length, usual_length):
            return None
        return self._nesterov(*self._factors(step, length, usual_length))


class PureNesterovStep(UnlimitedOuterStep):
    """It uses the momentum in every round, and for every weight."""

    def _averages(self, step: int) -> bool:
        return False

    def _accelerated(self, step: int, direction: Direction, usual_length: float) -> kernels.Nesterov:
        factors = self._factors(step, math.sqrt(kernels.squared_length(self.momentum)), usual_length)
        return kernels.Nesterov(*factors, None, keeps_unchanged=False)
