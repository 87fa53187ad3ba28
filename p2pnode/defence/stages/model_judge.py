"""Lets a node of `trimmed` weigh the gathered models by its own `Judge`, which is that of `consensus`.

A node states no opinion, so nodes may disagree about a member. That does no harm to the agreement, because the weights
are only a `Guide` within the range that the trimming allows. A lowered member keeps the force of a usual one.
That range already limits a long pull. A Huber mean would limit it twice, and drop most of what one site alone learns.

While nobody is lowered or far, all weights are equal. Nodes that have gathered the same models then get the same
aggregate, which need not travel in a later sub-round.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.reproducible import clipping, squared_distances
from p2pnode.arrays.vectors import Vector, WireVector
from p2pnode.defence.stages.accounts import Accounts, lowered_prior
from p2pnode.defence.stages.fold import MAGNITUDE_MAX, Fold
from p2pnode.defence.stages.judge import Judge
from p2pnode.protocols.header import PeerId
from p2pnode.updates.payload import Shapes

FAR = 4
"""A model counts as if it were at most so many radii from the central one.

The trimming drops only f values at each end, so f attackers could else follow an honest site whose update has exploded.
"""

ROUND_GRADIENTS = 10
"""The judge's constants are for rounds of so many gradients. It adds shorter steps up to such a round."""


class ModelJudge(Judge):
    """One node's weights of the members' models.

    Args:
        local_steps: the gradients of a step.
        secret: chooses the `Fold` of a model with these `shapes`.

    Attributes:
        accounts: the record of the steps in which this node has lowered each member.
    """

    def __init__(
        self, shapes: Shapes, names: Sequence[str], me: PeerId, f: int, local_steps: int, secret: bytes
    ) -> None:
        super().__init__(Fold(shapes, secret), names, me)
        self.accounts = Accounts(names)
        self._f, self._round_steps = f, max(1, ROUND_GRADIENTS // local_steps)
        self._round = _Round(len(names), self._fold.width)
        self._last_step = np.full(1, -1, np.int64)

    @np.errstate(under="ignore")
    def weights(self, step: int, members: Sequence[PeerId], models: Sequence[WireVector], last: Vector) -> Vector:
        """Enters the gathered models of a sub-round, and returns their weights, which add up to 1.

        A member's pulls add up over a step's sub-rounds. Else it could split the nodes in one, and pull in the next.

        Args:
            last: the model that the node has adopted last.
        """
        members, updates = [*members], self._fold.of_models(models, last)
        central, shortening = _around_central(updates)
        updates = updates[central] + (updates - updates[central]) * shortening[:, None]
        opinions = self._opinions[members]
        prior = lowered_prior(np.ones(len(members)), opinions, self._f)
        weights = (prior / prior.sum()).astype(np.float32)

        aggregate = weights @ updates
        if step > self._last_step[0]:  # A restarted node may repeat a step.
            self._last_step[0] = step
            self.accounts.enter(members, prior / prior.max(), opinions)
            self._round.add_step(aggregate, updates[members.index(self._me)] if self._me in members else None)
        self._round.add_pulls(members, updates - aggregate)

        cut = weights @ (1 - shortening)
        weights *= shortening
        weights[central] += cut
        return weights

    def end_step(self) -> None:
        """Measures the members' pulls, if the step has completed a round.

        A node that lacked a spare model during an accident sees huge pulls, which must not dominate its running means.
        """
        if (ended := self._round).steps >= self._round_steps:
            members, self._round = sorted(ended.members), _Round(len(self._names), self._fold.width)
            pulls, own = ended.pulls[members], ended.own_update
            scale = self._scale_for(pulls, FAR)
            self.measure(members, self._f, scale * ended.way, scale * pulls, None if own is None else scale * own)
            # The axes follow the node's own updates, whose work therefore looks larger to it than to any peer.
            self._opinions[self._me] = 0

    def _arrays(self) -> dict[str, NDArray[Any]]:
        return {**super()._arrays(), "last_step": self._last_step, "accounts": self.accounts.table}


class _Round:
    """The sums of the folded vectors of some steps. They are not saved, so a restart loses at most one round."""

    def __init__(self, members: int, width: int) -> None:
        self.steps, self.members = 0, set[PeerId]()
        self.pulls, self.way = np.zeros((members, width), np.float32), np.zeros(width, np.float32)
        self.own_update: Vector | None = None

    def add_pulls(self, members: list[PeerId], pulls: Vector) -> None:
        self.members.update(members)
        self.pulls[members] += pulls

    def add_step(self, move: Vector, own_update: Vector | None) -> None:
        self.steps += 1
        self.way += move
        if own_update is not None:
            self.own_update = own_update if self.own_update is None else self.own_update + own_update


def _around_central(updates: Vector) -> tuple[int, Vector]:
    """Returns the place of the central update, and the factor that brings each one within `FAR` radii of it.

    The central update has more than half of all within the smallest radius. Among 2f+3 or more, f attackers and one
    honest accident therefore cannot widen that radius beyond a distance between two other updates. Sites that nearly
    agree, as in a later sub-round, would have no room. So the radius is at least the central update's length.
    The fold does not show how long an update is that it has clamped, so such a one gets the factor 0.
    """
    wide = updates.astype(np.float64)
    distances = np.sqrt(squared_distances(products := wide @ wide.T))
    radii = np.sort(distances)[:, len(updates) // 2]
    place = int(radii.argmin())
    factors = clipping(distances[place], FAR * max(radii[place], np.sqrt(products[place, place])))
    return place, factors.astype(np.float32) * (np.abs(updates).max(axis=1) < np.float32(MAGNITUDE_MAX))
