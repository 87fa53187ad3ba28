"""The model that all honest nodes share, and how a round's updates move it."""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from p2pnode.aggregation.reproducible import Array, PlainRule
from p2pnode.arrays.vectors import Vector
from p2pnode.config.round_settings import Consensus
from p2pnode.protocols.header import PeerId
from p2pnode.updates import kernels
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.outer_step import Direction, OuterStep
from p2pnode.updates.payload import Claim, UpdateFormat
from p2pnode.updates.rule import Aggregate, capped_weights, counted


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
        steps: the number of rounds in the run.
        memory: the local steps of a round, times 1 − the local momentum; see `OuterStep`.
        average_samples: the number of samples of a member that states none. With None, all members weigh the same.
    """

    def __init__(
        self,
        vector: Vector,
        settings: Consensus,
        rule: PlainRule,
        f: int,
        *,
        steps: int,
        memory: float,
        average_samples: float | None,
    ) -> None:
        self._settings, self._rule = settings, rule
        self._f, self._steps, self._average_samples = f, steps, average_samples
        self._outer = OuterStep(settings, len(vector), steps, memory)
        self.format = UpdateFormat(self._settings.codec, len(vector))
        self.vector = vector
        self.momentum = self._outer.momentum

    def advance(self, step: int, updates: Mapping[PeerId, Bytes]) -> dict[PeerId, Contribution]:
        """Take the outer step of a round with these valid updates. Returns the members that counted.

        Nothing changes if too few took a local step; see `counted`. Honest members that abstain send zeros.
        """
        claims = {member: self.format.claim(update) for member, update in updates.items()}
        if not (members := self.counted(claims)):
            return {}
        aggregate = self.aggregate(step, [updates[one] for one in members], [claims[one] for one in members])
        self.move(step, aggregate, aggregate.usual_length)
        with kernels.ieee_arithmetic():
            shares = [share if math.isfinite(share) else None for share in aggregate.shares.tolist()]
        used = zip(members, map(Contribution, shares, aggregate.distances.tolist()), strict=True)
        return {member: contribution for member, contribution in used if claims[member].steps}

    def aggregate(self, step: int, updates: Sequence[Bytes], claims: Sequence[Claim]) -> Aggregate:
        """Apply the rule to the counted updates. It holds for the present momentum only."""
        momentum = self.momentum if self._outer.needs_products(step) else None
        with kernels.ieee_arithmetic():
            return Aggregate(self.format, updates, self._rule, self._f, self.prior(claims), momentum)

    def counted(self, claims: Mapping[PeerId, Claim]) -> list[PeerId]:
        """The members whose updates go into a round's aggregate; none if too few took a local step."""
        active = {member: claim.steps > 0 for member, claim in claims.items()}
        return counted(active, self._f, self._settings.revision)

    def prior(self, claims: Sequence[Claim]) -> Array:
        """The weights of the counted members in a plain mean, of sum 1."""
        return capped_weights(self._samples(claims), self._f)

    def kept_of_size(self, member: PeerId, updates: Mapping[PeerId, Bytes]) -> float:
        """Returns a counted member's `prior`, relative to its share of the counted members' samples."""
        claims = {origin: self.format.claim(update) for origin, update in updates.items()}
        members = self.counted(claims)
        samples, place = self._samples([claims[one] for one in members]), members.index(member)
        return float(capped_weights(samples, self._f)[place]) * sum(samples) / samples[place]

    def _samples(self, claims: Sequence[Claim]) -> list[int]:
        average = self._average_samples
        return [1 if average is None else claim.samples or math.ceil(average) for claim in claims]

    def move(self, step: int, direction: Direction, usual_length: float) -> None:
        """Take the outer step of a round. It needs no single update, so these may be masked.

        Args:
            usual_length: the median length of the counted updates.
        """
        with kernels.ieee_arithmetic():
            self._outer.take(self.vector, step, direction, usual_length)
