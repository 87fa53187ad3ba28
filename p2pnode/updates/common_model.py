"""The model that all honest nodes share, and the outer step that moves it.

For the aggregate g of a round's updates, the step is Nesterov's, as in DiLoCo (arXiv 2311.08105):

    m ← β·shortened(m) + g        θ ← θ + rate·(g + β·m)

Where sites differ, or a member pulls against them, their updates nearly cancel. Only a long momentum then makes
progress. Where sites agree, the same momentum would multiply the user's learning rate by 1/(1−β), and diverge. So the
momentum is shortened to a share of a usual update's length: by default, the model moves less than twice as far as a
site did alone.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

import numpy as np

from p2pnode.aggregation.registry import find
from p2pnode.aggregation.reproducible import Array
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.protocols.header import PeerId
from p2pnode.updates import kernels
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.payload import Claim, UpdateFormat
from p2pnode.updates.rule import Aggregate, capped_weights, counted
from p2pnode.vectors import Vector

MOMENTUM_REACH = 0.8
"""The longest momentum that a round inherits, in median lengths of its updates. It is less where the local momentum
outlasts a round, as the two together make the model oscillate."""

LAST_RATE = 0.3
"""With momentum, the rate falls linearly towards this share of itself in the second half of a run."""

Direction: TypeAlias = Iterable[tuple[slice, Vector]]
"""A round's aggregate: each of `kernels.chunks`, and its numbers in a new float32 array of whole blocks, zero beyond
the model. The outer step overwrites these arrays, and may iterate twice."""


class Contribution(NamedTuple):
    """How a round used a member's update.

    Args:
        share: 1 is as much as in a plain mean; None if it cannot be estimated, as among equal updates.
        distance: from the aggregate.
    """

    share: float | None
    distance: float


class CommonModel:
    """θ and the outer momentum. Equal states and updates give equal bits on every machine, and always finite ones.

    Args:
        vector: (d,), the first θ. It is changed in place.
        training: its `average_samples` turn weights on, and are those of a member that states none.
    """

    def __init__(self, vector: Vector, recipe: Recipe, training: Training, f: int) -> None:
        assert recipe.consensus is not None
        self._settings = recipe.consensus
        self._rule = find(recipe.exchanges[0].rule)
        self._f, self._steps, self._average_samples = f, training.steps, training.average_samples
        self._reach = MOMENTUM_REACH * min(1.0, recipe.local_steps * (1 - training.momentum))
        self.format = UpdateFormat(self._settings.codec, len(vector))
        self.vector = vector
        self.momentum = np.zeros(kernels.padded(len(vector)) if self._settings.outer_momentum else 0, np.float32)

    def advance(self, step: int, updates: Mapping[PeerId, Bytes]) -> dict[PeerId, Contribution]:
        """Take the outer step of a round with these valid updates. Returns the members that counted.

        Nothing changes if too few took a local step; see `counted`. Honest members that abstain send zeros.
        """
        claims = {member: self.format.claim(update) for member, update in updates.items()}
        if not (members := self.counted(claims)):
            return {}
        with kernels.ieee_arithmetic():
            prior = self.prior([claims[member] for member in members])
            aggregate = Aggregate(self.format, [updates[member] for member in members], self._rule, self._f, prior)
        self.move(step, aggregate, aggregate.usual_length)
        shares = [share if math.isfinite(share) else None for share in aggregate.shares.tolist()]
        used = zip(members, map(Contribution, shares, aggregate.distances.tolist()), strict=True)
        return {member: contribution for member, contribution in used if claims[member].steps}

    def counted(self, claims: Mapping[PeerId, Claim]) -> list[PeerId]:
        """The members whose updates go into a round's aggregate; none if too few took a local step."""
        active = {member: claim.steps > 0 for member, claim in claims.items()}
        return counted(active, self._f, self._settings.revision)

    def prior(self, claims: Sequence[Claim]) -> Array:
        """The weights of the counted members in a plain mean, of sum 1."""
        average = self._average_samples
        samples = [1 if average is None else claim.samples or math.ceil(average) for claim in claims]
        return capped_weights(samples, self._f)

    def move(self, step: int, direction: Direction, usual_length: float) -> None:
        """Take the outer step of a round. It needs no single update, so these may be masked.

        Args:
            usual_length: the median length of the counted updates.
        """
        with kernels.ieee_arithmetic():
            self._move(direction, usual_length, np.float32(self.rate(step)))

    def rate(self, step: int) -> float:
        """The outer rate of a round."""
        if not self._settings.outer_momentum:
            return self._settings.outer_lr
        left = min(1.0, 2 * (self._steps - step) / self._steps)
        return self._settings.outer_lr * (LAST_RATE + (1 - LAST_RATE) * left)

    def _move(self, aggregate: Direction, usual_length: float, rate: np.float32) -> None:
        beta = inherited = self._settings.outer_momentum
        if beta:
            length = math.sqrt(kernels.inner_products(self.momentum[None])[0, 0])
            if length > (reach := self._reach * usual_length):
                inherited *= reach / length
        for chunk, direction in aggregate:
            if beta:
                kernels.nesterov(self.momentum[chunk.start :][: len(direction)], direction, inherited, beta)
            self.vector[chunk] += np.multiply(direction, rate, out=direction)[: chunk.stop - chunk.start]
