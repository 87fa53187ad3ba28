"""A Byzantine node in rounds: honest `Rounds` whose events and effects pass through attacks."""

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from math import inf
from random import Random
from typing import cast

import numpy as np
import torch

from p2pnode.config.recipe import Recipe
from p2pnode.node.rounds.masked.work import MaskedWork
from p2pnode.node.rounds.payloads import PEER_UPDATE, RoundWork, own_update
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.sections.gradient_sizes import GradientSizesSection
from p2pnode.protocols.broadcasts.signed_echo import SignedEchoBroadcast
from p2pnode.protocols.effects import Certificate, Echo, Proposal, ReportFault, SendAll, UncertifiedHeader
from p2pnode.protocols.header import DIGEST_BYTES, Digest, PeerId, Slot
from p2pnode.protocols.rounds.effects import (
    MakeUpdate,
    RoundEffect,
    RoundEvent,
    RoundReceived,
    SendRound,
    SendState,
    SendUpdate,
    UpdateKept,
)
from p2pnode.protocols.rounds.messages import Body, Fetch, Listing, RoundMessage, UnionOffer, Vouch, round_name
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.protocols.votes import Commit, Decision, Prepare, Renewal, Wish
from p2pnode.testbed.attacks.false_scores import with_false_scores
from p2pnode.testbed.attacks.false_sizes import lie_among
from p2pnode.testbed.attacks.forged_messages import Sign, UnrestrictedSigner, echo_of
from p2pnode.testbed.attacks.registry import ON_SCORES, require_targets
from p2pnode.testbed.attacks.rounds.ballots import FalseVotes
from p2pnode.testbed.attacks.rounds.coin import steered
from p2pnode.testbed.attacks.rounds.delays import Delays
from p2pnode.testbed.attacks.rounds.masks import FalseMaskedUpdates, FalseOpening, Shown
from p2pnode.testbed.attacks.rounds.newton import FalseMaskedNewtonUpdates, FalseNewtonUpdates
from p2pnode.testbed.attacks.rounds.noise import FalseNoisyUpdates
from p2pnode.testbed.attacks.rounds.sections import learning_replica, newton_run
from p2pnode.testbed.attacks.rounds.updates import FalseUpdates
from p2pnode.testbed.attacks.strategies import AttackStrategy

_RECORDED_MAX = 128
_REPLAYED = 8
_CHANCE = 0.5


def false_updates(
    rounds: Rounds,
    work: RoundWork,
    recipe: Recipe,
    strategies: Sequence[AttackStrategy | None],
    colluders: Collection[PeerId],
    generator: torch.Generator,
    attacks: Collection[str],
    shown: Shown | None,
    left_out: PeerId | None = None,
) -> FalseUpdates:
    """Those of a node with or without masks and shared noise. `attacks` are the ones on the protocol.

    Raises:
        ConfigError: if one of them needs what the network lacks.
    """
    replica = learning_replica(work.replica)
    sizes = replica is not None and any(one.name == GradientSizesSection.name for one in replica.sections)
    masks = isinstance(work, MaskedWork)
    require_targets(attacks, masks=masks, shared_noise=recipe.shares_noise, gradient_weighting=sizes)
    is_newton = newton_run(work.replica) is not None
    if isinstance(work, MaskedWork):
        make = FalseMaskedNewtonUpdates if is_newton else FalseMaskedUpdates
        make = FalseNoisyUpdates if recipe.shares_noise else make
        return make(rounds, work, recipe, strategies, colluders, generator, attacks, shown)
    plain = FalseNewtonUpdates if is_newton else FalseUpdates
    return plain(rounds, work, recipe, strategies, colluders, generator, left_out)


class RoundAttacker:
    """The `RoundHandler` of a node that attacks together with all `colluders`, itself included.

    `attacks` has the parameter of each attack on the protocol, or 0.
    """

    def __init__(
        self,
        rounds: Rounds,
        work: RoundWork,
        updates: FalseUpdates,
        sign: Sign,
        attacks: Mapping[str, float],
        colluders: Collection[PeerId],
        random: Random,
    ) -> None:
        self._rounds = rounds
        self._work = work
        self._updates = updates
        self._sign = sign
        self._attacks = frozenset(attacks).union(["split"] if "two-sums" in attacks else ())
        self._lie_about_sizes = lie_among(attacks)
        self._opening = FalseOpening(rounds, attacks, colluders, self._hold, work.replica.plan.piece_bytes, random)
        self._equivocates_from = attacks.get("equivocate", inf)
        self._delays = Delays(rounds, attacks, colluders)
        self._colluders = colluders
        self._random = random
        self._me = rounds.party.me
        self._honest = [member for member in rounds.party.committee.members if member not in colluders]
        self._now = 0.0
        self._out: list[RoundEffect] = []
        self._recorded: deque[RoundMessage] = deque(maxlen=_RECORDED_MAX)
        self._job: MakeUpdate | None = None
        """The training that a false update will replace."""
        self._delayed: list[RoundEffect] = []
        self._begin(rounds.position)

    def _begin(self, slot: Slot) -> None:
        self._slot = slot
        self._out += self._delayed
        self._delayed = []
        self._second: SignedEchoBroadcast | None = None
        self._false_state: Digest | None = None
        self._offered = False
        self._own: tuple[Digest, Digest] | None = None
        """The base and the digest of an own update that waits for the honest ones."""
        self._few = self._random.sample(self._honest, len(self._honest) // 2)
        """The honest peers that get the second of two messages."""

    @property
    def _waits_for_peers(self) -> bool:
        """Whether the node's own update of this round must wait for the honest ones, which the attack needs."""
        lies = self._lie_about_sizes is not None and self._slot.exchange == TRAINING
        return lies or self._updates.wants_peers(self._slot)

    def take(self, event: RoundEvent, now: float) -> None:
        if self._delays.take(event):
            return
        match event:
            case UpdateKept(self._slot, digest, bytes(base), True) if self._waits_for_peers:
                self._own = base, digest
                return
            case UpdateKept(slot, digest, bytes(base), True) if self._updates.strategy(slot) is not None:
                event = self._store(slot, base, self._updates.compute(slot, {self._me: digest}), digest)
            case UpdateKept(slot, digest, bytes(base), True) if self._attacks & {
                "false-base",
                "zero-steps",
                *ON_SCORES,
            }:
                event = self._store(slot, base, self._updates.read(slot, digest), digest)
            case RoundReceived(sender, message):
                self._recorded.append(message)
                if message.slot == self._slot:
                    self._answer(sender, message.body)
        self._rounds.take(self._opening.take(event), now)

    def proceed(self, now: float) -> list[RoundEffect]:
        self._now = now
        if self._rounds.position != self._slot:
            self._begin(self._rounds.position)
        self._tamper(self._rounds.proceed(now))
        if (job := self._job) is not None and job.base == self._rounds.state and (honest := self._updates.honest()):
            self._job = None
            update = self._updates.compute(job.slot, honest, self._lie_about_sizes)
            self._rounds.take(self._store(job.slot, job.base, update), now)
            self._tamper(self._rounds.proceed(now))
        if self._own is not None and (honest := self._updates.honest()):
            (base, own), slot, self._own = self._own, self._slot, None
            if self._updates.strategy(slot) is None:
                update = self._updates.read(slot, own)
            else:
                update = self._updates.compute(slot, {self._me: own, **honest}, self._lie_about_sizes)
            self._rounds.take(self._store(slot, base, update, own), now)
            self._tamper(self._rounds.proceed(now))
        out, self._out = self._out, []
        return cast(list[RoundEffect], self._delays.tamper(out, now))  # the engine hands a `LinkAction` on as it is

    def _answer(self, sender: PeerId, body: Body) -> None:
        if isinstance(body, Proposal) and sender in self._colluders and self._slot.step >= self._equivocates_from:
            self._send(echo_of(body.signed, self._sign), [sender])
        if isinstance(body, Echo) and self._second is not None:
            for effect in self._second.handle(sender, body):
                if isinstance(effect, SendAll) and isinstance(effect.message, Certificate):
                    self._send(effect.message, self._few)
        splits = "split" in self._attacks and sender in self._honest and self._rounds.round is not None
        if splits and (vote := self._votes.agreeing(body)) is not None:
            self._send(vote, [sender])

    def _tamper(self, effects: list[RoundEffect]) -> None:
        attacks = self._attacks
        if "steer-coin" in attacks:
            effects = steered(effects, self._rounds, self._random)
        for effect in self._opening.tamper(effects):
            match effect:
                case ReportFault():
                    pass
                case MakeUpdate(slot) if (strategy := self._updates.strategy(slot)) and not strategy.wants_own:
                    self._job = effect
                case SendRound(RoundMessage(_, Vouch() as vouch), to):
                    self._vouch(vouch, to or ())
                case SendRound(RoundMessage(_, Fetch())):
                    self._out.append(effect)
                case SendRound(RoundMessage(slot, body), to) if slot == self._slot and self._rounds.round is not None:
                    self._say(body, to or ())
                case SendRound(RoundMessage(slot, body), to):
                    self._send(body, to or (), slot)
                case SendUpdate() | SendState() if "silent" in attacks or ("withhold" in attacks and self._toss()):
                    pass
                case SendState() if attacks & {"false-state", "slow-drip"}:
                    pass
                case SendUpdate(_, self._slot) if "slow-drip" in attacks:
                    self._delayed.append(effect)
                case _:
                    self._out.append(effect)

    def _say(self, body: Body, to: Sequence[PeerId]) -> None:
        """Send a message of the present round, or what the attacks make of it."""
        attacks, victim = self._attacks, self._honest[0]
        match body:
            case UncertifiedHeader():
                pass
            case Proposal() if self._slot.step >= self._equivocates_from:
                self._send_two(body, self._second_proposal(body), to)
            case UnionOffer() | Renewal() | Prepare() | Commit() | Decision() | Wish() if "stall" in attacks:
                pass
            case Echo() if "censor" in attacks and body.origin == victim:
                pass
            case UnionOffer(ballot) | Renewal(ballot) if "censor" in attacks:
                self._send(self._votes.censored(ballot, victim), to)
            case Listing() if attacks & {"censor", "split"}:
                self._send(self._votes.listed([victim] if "censor" in attacks else self._colluders), to)
            # A leader that hides its own certificate can make two valid offers: with its update, and without.
            case Certificate() if "split" in attacks and body.origin == self._me and not self._offered:
                pass
            case UnionOffer(ballot) | Renewal(ballot) if "split" in attacks:
                self._offered, votes = True, self._votes
                self._send_two(votes.offer(ballot, votes.listed([self._me])), votes.offer(ballot, votes.listed()), to)
            case Prepare() | Commit() | Decision() if "split" in attacks:
                pass
            case _:
                self._send(body, to)
        if isinstance(body, Listing):
            self._add_noise(to)

    def _vouch(self, vouch: Vouch, to: Sequence[PeerId]) -> None:
        """Even a silent node names its round, with a state that helps nobody: else it could not follow."""
        slot, plan = self._slot, self._rounds.plan
        if "false-start" in self._attacks and self._toss():
            to, fooled = [one for one in to if one not in self._few], tuple(one for one in to if one in self._few)
            self._out.append(SendRound(RoundMessage(plan.at(slot.step + self._rounds.retention.rounds), vouch), fooled))
        if "false-state" in self._attacks:  # zeros, so that all colluders have the same
            name = round_name(self._rounds.party.network, slot)
            zeros = np.zeros(self._work.replica.plan.state_bytes, np.uint8)
            self._false_state = self._false_state or self._hold(name, zeros)
            vouch = replace(vouch, state=self._false_state)
        elif "silent" in self._attacks:
            vouch = replace(vouch, state=self._random.randbytes(DIGEST_BYTES))
        self._out.append(SendRound(RoundMessage(slot, vouch), tuple(to)))

    def _second_proposal(self, first: Proposal) -> Proposal:
        if self._second is None:
            current, slot = self._rounds.round, self._slot
            assert current is not None
            other = self._updates.opposite(slot, self._updates.read(slot, first.signed.header.digest))
            other = self._updates.completed(slot, other)
            party = replace(current.party, signer=UnrestrictedSigner(self._sign))
            self._second = SignedEchoBroadcast(party, slot, self._me)
            self._second.start(self._hold(current.ballots.base or bytes(DIGEST_BYTES), other))
        assert self._second.signed is not None
        return Proposal(self._second.signed)

    def _add_noise(self, to: Sequence[PeerId]) -> None:
        for peer in to:
            if "forge" in self._attacks:
                self._send(self._votes.forged(self._rounds.plan.steps), [peer])
            if "replay" in self._attacks:
                for old in self._random.sample(list(self._recorded), min(_REPLAYED, len(self._recorded))):
                    self._send(old.body, [peer], old.slot if self._toss() else None)

    def _store(self, slot: Slot, base: Digest, update: Payload, own: Digest | None = None) -> UpdateKept:
        """Make this the node's own update. Its core does not learn of a false base."""
        named = base[::-1] if "false-base" in self._attacks else base
        if "zero-steps" in self._attacks:
            update = self._updates.without_steps(slot, update)
        update = self._updates.completed(slot, update, own)
        if self._lie_about_sizes is not None and slot.exchange == TRAINING:
            self._updates.falsify_sizes(slot, update, self._lie_about_sizes)
        update = with_false_scores(self._work.replica, slot, update, self._attacks)
        return replace(self._work.store(own_update(slot, named, update)), base=base)

    def _hold(self, prefix: bytes, data: Payload) -> Digest:
        """Serve these bytes to any peer that asks."""
        kept = self._work.store(own_update(self._slot, prefix, data)._replace(kind=PEER_UPDATE))
        self._rounds.take(kept, self._now)
        return kept.digest

    def _send_two(self, first: Body, second: Body, to: Sequence[PeerId]) -> None:
        self._send(first, [peer for peer in to if peer not in self._few])
        self._send(second, [peer for peer in to if peer in self._few or peer in self._colluders])

    def _send(self, body: Body, to: Sequence[PeerId], slot: Slot | None = None) -> None:
        if "silent" not in self._attacks:
            peers = tuple(peer for peer in to if "selective" not in self._attacks or self._toss())
            self._out.append(SendRound(RoundMessage(slot or self._slot, body), peers))

    def _toss(self) -> bool:
        return self._random.random() < _CHANCE

    @property
    def _votes(self) -> FalseVotes:
        assert self._rounds.round is not None
        return FalseVotes(self._rounds.round, self._sign, self._random)
