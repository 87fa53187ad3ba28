"""False updates. The peers' patience lets an attacker wait for their updates, and still be in time."""

from collections.abc import Callable, Collection, Sequence
from functools import cached_property, partial

import numpy as np
import torch

from p2pnode.aggregation.gradient_sizes import Statements
from p2pnode.arrays.vectors import Vector
from p2pnode.config.recipe import Recipe
from p2pnode.node.rounds.payloads import RoundWork
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.sections.gradient_sizes import GradientSizesSection
from p2pnode.node.rounds.sections.opinions import OpinionsSection
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.messages import PREFIX_BYTES
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.testbed.attacks.aiming.insider import Insider, insider_of_rounds
from p2pnode.testbed.attacks.false_sizes import false_sizes, median_sizes
from p2pnode.testbed.attacks.line_search import rehearsal
from p2pnode.testbed.attacks.rounds.sections import learning_replica, newton_run, section_of
from p2pnode.testbed.attacks.strategies import AttackStrategy
from p2pnode.testbed.attacks.vector_attacks import AttackContext
from p2pnode.updates.payload import Claim, UpdateFormat

_FALSE_SAMPLES = 10**12
"""Where the members state their samples, a false update states so many. It then has the most weight that any can."""


class FalseUpdates:
    """Runs attacks on vectors on the updates of training rounds. They take turns by step; None trains honestly.

    `left_out` is the member that the run leaves out. Its empty update is not among the honest ones.
    """

    def __init__(
        self,
        rounds: Rounds,
        work: RoundWork,
        recipe: Recipe,
        strategies: Sequence[AttackStrategy | None],
        colluders: Collection[PeerId],
        generator: torch.Generator,
        left_out: PeerId | None = None,
    ) -> None:
        self._left_out = left_out
        self._rounds = rounds
        self._work = work
        self._recipe = recipe
        self._strategies = strategies
        self._colluders = colluders
        self._generator = generator

    def strategy(self, slot: Slot) -> AttackStrategy | None:
        if slot.exchange != TRAINING or not self._strategies:
            return None
        return self._strategies[slot.step % len(self._strategies)]

    def wants_peers(self, slot: Slot) -> bool:
        """Whether this round's attack needs the honest updates beside the node's own."""
        strategy = self.strategy(slot)
        return strategy is not None and strategy.wants_peers

    def honest(self) -> dict[PeerId, Digest]:
        """The honest updates of the present round, once all that are worth waiting for are here."""
        current = self._rounds.round
        assert current is not None
        awaited = self._rounds.attendance.awaited(current.slot, current.announced).difference(self._colluders)
        here = {one: digest for one, digest in sorted(current.checked.items()) if one not in self._colluders}
        if not awaited <= here.keys():
            return {}
        if len(self._colluders) + 1 == self._rounds.party.committee.n:  # no other honest update will ever come
            return here
        return {one: digest for one, digest in here.items() if one != self._left_out}

    def compute(self, slot: Slot, updates: dict[PeerId, Digest], lie_about_sizes: str | None = None) -> Payload:
        """The false update, from honest ones: of other members, or the node's own."""
        strategy, committee = self.strategy(slot), self._rounds.party.committee
        assert strategy is not None
        decoded = self._decoded(slot, updates)
        rows = torch.from_numpy(np.stack(list(decoded.values())))
        replica, is_newton = learning_replica(self._work.replica), newton_run(self._work.replica) is not None
        if self._insider is not None:
            peers = {member: digest for member, digest in updates.items() if member not in self._colluders}
            stated = {member: self._opinions_in(slot, self._whole(slot, digest)) for member, digest in peers.items()}
            self._insider.honest_opinions = {member: one.copy() for member, one in stated.items()}
        context = AttackContext(
            honest=rows,
            members=tuple(decoded),
            slot=Slot(slot.step),
            n=committee.n,
            f=committee.f,
            byzantine=len(self._colluders),
            rule=self._recipe.exchanges[0].rule,
            generator=self._generator,
            own=rows[0] if strategy.wants_own else None,
            centre=torch.zeros(rows.shape[1], device=rows.device),
            gathered=max(len({*decoded, *self._colluders}), committee.gather_quorum),
            rank=sum(one < self._rounds.party.me for one in self._colluders),
            steps=self._rounds.plan.steps,
            model=None if replica is None or is_newton else torch.from_numpy(replica.model.vector),
            gradient_sizes=partial(self._median_sizes, slot),
            stepped=not (is_newton or self._recipe.shares_noise),
            shapes=() if replica is None or is_newton else tuple(one.shape for one in replica.learner.exchanged),
            aggregator=self._rehearsal(slot, updates, lie_about_sizes),
            insider=self._insider,
        )
        return self._encoded(slot, strategy.compute(context).numpy(), updates)

    @cached_property
    def _insider(self) -> Insider | None:
        replica = learning_replica(self._work.replica)
        members = self._rounds.party.committee.n
        return None if replica is None else insider_of_rounds(replica.model, members, self._colluders)

    def _rehearsal(
        self, slot: Slot, updates: dict[PeerId, Digest], lie: str | None
    ) -> Callable[[torch.Tensor], torch.Tensor] | None:
        """The node expects its colluders to state the same samples and gradient sizes as it does."""
        replica, own = learning_replica(self._work.replica), updates.get(self._rounds.party.me)
        peers = {member: digest for member, digest in updates.items() if member not in self._colluders}
        if replica is None or replica.model.accounts is None or not peers:
            return None

        def stated() -> Statements | None:
            if (weighting := replica.config.features.weighting) is None:
                return None
            sizes = {member: self._sizes_in(slot, self._whole(slot, digest)) for member, digest in peers.items()}
            if lie is not None:
                false = false_sizes(lie, np.stack([*sizes.values()]))
            elif own is not None:
                false = self._sizes_in(slot, self._whole(slot, own))
            else:
                false = np.zeros(weighting.format.nbytes, np.uint8)
            return Statements(weighting.format.parts, sizes | dict.fromkeys(self._colluders, false))

        honest = {member: self.read(slot, digest) for member, digest in peers.items()}
        claim = self._claim(slot, updates)
        return rehearsal(replica.model, slot.step, honest, self._colluders, claim, stated, self._insider)

    def _claim(self, slot: Slot, updates: dict[PeerId, Digest]) -> Claim:
        claim = max(self._format.claim(self.read(slot, digest)) for digest in updates.values())
        return claim._replace(samples=_FALSE_SAMPLES) if claim.samples else claim

    def _decoded(self, slot: Slot, updates: dict[PeerId, Digest]) -> dict[PeerId, Vector]:
        return {origin: self._format.decode(self.read(slot, digest)) for origin, digest in updates.items()}

    def _encoded(self, slot: Slot, vector: Vector, updates: dict[PeerId, Digest]) -> Payload:
        form = self._format
        payload = form.encode(vector[: form.length], self._claim(slot, updates))
        return np.concatenate([payload, vector[form.length :].view(np.uint8)])

    def opposite(self, slot: Slot, update: Payload) -> Payload:
        """Another update than this one, valid if possible."""
        if slot.exchange == TRAINING and (form := self._format).is_valid(update):
            return form.encode(-form.decode(update), form.claim(update))
        other = update.copy()
        other[0] ^= 1
        return other

    def without_steps(self, slot: Slot, update: Payload) -> Payload:
        """The same update, with the claim that the node took no local step."""
        if slot.exchange == TRAINING and (form := self._format).is_valid(update):
            return form.encode(form.decode(update), form.claim(update)._replace(steps=0))
        return update

    def read(self, slot: Slot, digest: Digest) -> Payload:
        """An update; of a training round, without the sections that follow it."""
        update = self._whole(slot, digest)
        return update[: self._body_bytes] if slot.exchange == TRAINING else update

    def _whole(self, slot: Slot, digest: Digest) -> Payload:
        return self._work.log.read(slot, digest)[PREFIX_BYTES:]

    def completed(self, slot: Slot, update: Payload, own: Digest | None = None) -> Payload:
        """With the trailer of the node's `own` update, or an empty one. Its opinions are false."""
        if slot.exchange != TRAINING:
            return update
        trailer = np.zeros(self._work.replica.plan.update_bytes[TRAINING] - self._body_bytes, np.uint8)
        if own is not None and len(trailer):
            trailer = self._work.log.read(slot, own)[-len(trailer) :]
        payload = np.concatenate([update, trailer])
        if self._insider is not None:
            self._opinions_in(slot, payload)[:] = self._insider.false_opinions
        return payload

    def falsify_sizes(self, slot: Slot, update: Payload, attack: str) -> None:
        """Write a lie about the gradient sizes into a `completed` update, if the `honest` ones are here."""
        if stated := self._honest_sizes(slot):
            self._sizes_in(slot, update)[:] = false_sizes(attack, np.stack(stated))

    def _median_sizes(self, slot: Slot) -> torch.Tensor | None:
        replica = learning_replica(self._work.replica)
        weighting = None if replica is None else replica.config.features.weighting
        return None if weighting is None else median_sizes(weighting.format, self._honest_sizes(slot))

    def _honest_sizes(self, slot: Slot) -> list[Payload]:
        return [self._sizes_in(slot, self._whole(slot, digest)) for digest in self.honest().values()]

    def _sizes_in(self, slot: Slot, payload: Payload) -> Payload:
        return section_of(self._work.replica, GradientSizesSection.name, slot, payload)

    def _opinions_in(self, slot: Slot, payload: Payload) -> Payload:
        return section_of(self._work.replica, OpinionsSection.name, slot, payload)

    @property
    def _body_bytes(self) -> int:
        return self._format.nbytes

    @property
    def _format(self) -> UpdateFormat:
        assert self._recipe.consensus is not None
        if (replica := learning_replica(self._work.replica)) is not None:
            return replica.model.format
        return UpdateFormat(self._recipe.consensus.codec, self._rounds.party.length)
