"""Holds the common model, which all honest members compute alike, and applies each round's updates to it."""

import math
from collections.abc import Callable, Mapping, Sequence
from copy import copy, deepcopy
from typing import NamedTuple

import numpy as np

from p2pnode.aggregation.gradient_sizes import Codes, Statements
from p2pnode.aggregation.reproducible import Array, PlainRule
from p2pnode.arrays.vectors import Vector
from p2pnode.config.round_settings import Consensus
from p2pnode.defence.choose import apply_rule, judges_work
from p2pnode.defence.stages.accounts import Accounts, verdict
from p2pnode.defence.stages.growth import GrowthCap, model_size
from p2pnode.defence.stages.judge import Judge
from p2pnode.defence.stages.members import capped_weights, counted
from p2pnode.defence.stages.outer_step import Direction, OuterStep
from p2pnode.defence.updates import Aggregate, Pulls, Updates
from p2pnode.protocols.header import PeerId
from p2pnode.updates import kernels
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.payload import Claim, Shapes, UpdateFormat


class Contribution(NamedTuple):
    """A report of how much one member's update counted in a round's aggregate.

    Args:
        share: the update's weight in the aggregate, where 1 is its weight in a plain mean. It is None if it cannot be
            estimated, as among equal updates.
        distance: the Euclidean distance between the update and the aggregate.
        prior: its weight in a plain mean, where 1 is an equal one.
    """

    share: float | None
    distance: float
    prior: float = 1.0


class CommonModel:
    """The model that all honest members compute alike from each round's updates, with its outer momentum.

    Equal states and equal updates give equal bits on every machine, and the resulting numbers are always finite.

    Args:
        vector: the model's initial parameters, of shape (d,). Each round changes them in place.
        settings: the codec of the updates and the settings of the outer step.
        rule: the rule that aggregates a round's updates.
        f: the number of Byzantine members that the network tolerates.
        steps: the number of rounds in the run.
        memory: the local steps of a round, times (1 − the momentum factor of the sites' optimizers); see `OuterStep`.
        average_samples: the number of samples that is assumed for a member that states none. If it is None, all members
            weigh the same, whatever they state.
        shapes: those of the model's tensors; see `UpdateFormat`.
        accounts: the record of who was lowered, or None if the rule lowers nobody. Each round changes them in place.
        cap: limits the growth of the updates, or is None. Each round changes it in place.

    Attributes:
        needs_opinions: whether the rule has judges. Each honest member must then keep a `Judge`.
        judges: each round is entered into these. They are no part of the common state.
        judges_later: whether `advance` leaves that to the caller, who calls `enter_into_judges` before the next round.
        before_move: is called with the arguments `step` and `usual_length` of each `move`, and may read the model.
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
        shapes: Shapes = (),
        accounts: Accounts | None = None,
        cap: GrowthCap | None = None,
    ) -> None:
        self._settings, self._rule = settings, rule
        self._f, self._steps, self._average_samples = f, steps, average_samples
        self.needs_opinions = accounts is not None and judges_work(rule, f)
        self._outer = OuterStep(settings, len(vector), steps, memory, self.needs_opinions)
        self.format = UpdateFormat(self._settings.codec, len(vector), shapes)
        self.vector = vector
        self.momentum = self._outer.momentum
        self.accounts, self.cap = accounts, cap
        self.judges: list[Judge] = []
        self.judges_later = False
        self.before_move: Callable[[int, float], None] = lambda step, usual_length: None
        self._unjudged: Pulls | None = None
        self._measured: float | None = None

    @property
    def squared_length(self) -> float:
        """Returns the model's squared Euclidean norm. That takes a pass over it, unless `measure` has done so."""
        with kernels.ieee_arithmetic():
            return kernels.squared_length(self.vector) if self._measured is None else self._measured

    def measure(self) -> None:
        """Computes `squared_length` ahead of the next `move`, which drops it.

        A caller that writes to `vector` before that must call `forget_measure`.
        """
        self.forget_measure()
        self._measured = self.squared_length

    def forget_measure(self) -> None:
        self._measured = None

    def enter_into_judges(self) -> None:
        """Enters the last round into the judges, unless they have it. Its updates must not have changed since."""
        pulls, self._unjudged = self._unjudged, None
        if pulls is not None:
            with kernels.ieee_arithmetic():
                for judge in self.judges:
                    judge.enter(pulls)

    def advance(
        self,
        step: int,
        updates: Mapping[PeerId, Bytes],
        stated: Statements | None = None,
        opinions: Mapping[PeerId, Codes] | None = None,
    ) -> dict[PeerId, Contribution]:
        """Aggregates the valid, encoded updates of round `step`, and moves the model by the outer step.

        Returns the contribution of each member that trained and whose update was aggregated. If too few members took a
        local step, the model does not change and the result is empty; see `counted`. An honest member that took no
        local step sends zeros. `stated` has the gradient sizes of the same members, if the network sends any.
        `opinions` has those of their judges. Without any, nobody is lowered.
        """
        if (outcome := self.aggregate(step, updates, stated, opinions)) is None:
            return {}
        aggregate, usual_length = outcome
        self.move(step, aggregate, usual_length)
        assert aggregate.pulls is not None or not self.judges
        self._unjudged = aggregate.pulls
        if not self.judges_later:
            self.enter_into_judges()
        with kernels.ieee_arithmetic():
            shares = [share if math.isfinite(share) else None for share in aggregate.shares.tolist()]
            priors = (aggregate.updates.prior * len(shares)).tolist()
            contributions = map(Contribution, shares, aggregate.distances.tolist(), priors)
            used = zip(aggregate.updates.members, contributions, strict=True)
        return {member: contribution for member, contribution in used if self.format.claim(updates[member]).steps}

    def preview(
        self,
        step: int,
        updates: Mapping[PeerId, Bytes],
        stated: Statements | None = None,
        opinions: Mapping[PeerId, Codes] | None = None,
    ) -> Vector:
        """Returns the aggregate along which `advance` would move the model, and changes no state."""
        vector, twin = np.zeros(kernels.padded(len(self.vector)), np.float32), copy(self)
        twin.accounts, twin.cap = deepcopy((self.accounts, self.cap))
        if (outcome := twin.aggregate(step, updates, stated, opinions)) is not None:
            read = outcome[0].reader()
            for span in kernels.spans(len(self.vector)):
                read(span, vector[span.start : kernels.padded(span.stop)])
        return vector[: len(self.vector)]

    def aggregate(
        self,
        step: int,
        updates: Mapping[PeerId, Bytes],
        stated: Statements | None = None,
        opinions: Mapping[PeerId, Codes] | None = None,
    ) -> tuple[Aggregate, float] | None:
        """Applies the cap and the rule, which remember the round.

        Returns the aggregate and the usual length of the capped updates, or None if too few members trained.
        """
        claims = {member: self.format.claim(update) for member, update in updates.items()}
        if not (members := self.counted(claims)):
            return None
        payloads, prior = [updates[one] for one in members], self.prior([claims[one] for one in members])
        momentum = self.momentum if self._outer.needs_products(step) else None
        verdicts = verdict(opinions)[members] if opinions else np.zeros(len(members), np.uint8)
        inputs = Updates(self.format, members, payloads, prior, self._f, step, self._steps, momentum, stated, verdicts)
        with kernels.ieee_arithmetic():
            if self.cap is not None and self._f:
                inputs = self.cap.shortened(inputs, model_size(self.squared_length, len(self.vector)))
            return apply_rule(self._rule, inputs, self.accounts), inputs.usual_length

    def capped(self, step: int, mean: Vector, usual_length: float) -> float:
        """Applies the cap to a masked mean in place, and returns the usual length after it."""
        if self.cap is None or not self._f:
            return usual_length
        size = model_size(self.squared_length, len(self.vector))
        with kernels.ieee_arithmetic():
            return self.cap.shorten_mean(mean, usual_length, size, is_last=step + 1 == self._steps)

    def counted(self, claims: Mapping[PeerId, Claim]) -> list[PeerId]:
        """Returns the members whose updates go into a round's aggregate, or none if too few state that they took a
        local step.

        `p2pnode.defence.stages.members.counted` explains the thresholds.
        """
        active = {member: claim.steps > 0 for member, claim in claims.items()}
        return counted(active, self._f)

    def prior(self, claims: Sequence[Claim]) -> Array:
        """Returns the weight that each of these members' updates would have in a plain mean. The weights add up to 1.

        They follow the numbers of samples that the members state, which are capped because f of them may be false. They
        are equal if the network does not weight by samples.
        """
        return capped_weights(self._samples(claims), self._f)

    def kept_of_size(self, member: PeerId, updates: Mapping[PeerId, Bytes]) -> float:
        """Returns how much of its weight by samples a member keeps after the cap on weights; below 1, the cap lowered
        it.

        The result is the member's weight in a plain mean (`prior`), divided by its share of the samples of all members
        whose updates are aggregated. The member must be one of these.
        """
        claims = {origin: self.format.claim(update) for origin, update in updates.items()}
        members = self.counted(claims)
        samples, place = self._samples([claims[one] for one in members]), members.index(member)
        return float(capped_weights(samples, self._f)[place]) * sum(samples) / samples[place]

    def _samples(self, claims: Sequence[Claim]) -> list[int]:
        """Returns the number of samples by which each claim's member is weighted, before any cap.

        A member that states no number gets the average. All members get 1 if the network does not weight by samples.
        """
        average = self._average_samples
        return [1 if average is None else claim.samples or math.ceil(average) for claim in claims]

    def move(self, step: int, direction: Direction, usual_length: float) -> None:
        """Moves the model in place along a round's aggregate, by the outer step.

        The step needs no single member's update, so it also serves secure aggregation, where only the sum is known.

        Args:
            step: the number of the round, counted from 0.
            direction: the aggregate of the round's updates.
            usual_length: the median Euclidean norm of the aggregated updates.
        """
        self.before_move(step, usual_length)
        self.forget_measure()
        with kernels.ieee_arithmetic():
            self._outer.take(self.vector, step, direction, usual_length)
