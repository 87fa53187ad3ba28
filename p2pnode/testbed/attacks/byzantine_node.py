"""A Byzantine node: an honest node whose effects pass through attacks. Testnets and simulations share this code.

The honest core echoes for others and follows the network, so that the attacker always takes part in the current slot.
The attacks replace its proposals, by one false vector for all peers or by two conflicting ones for two groups. They
also withhold messages and vectors from some peers.

A false vector must arrive before the receivers have gathered n−f others. The node therefore proposes it when the step
begins. It computes the vector from a forecast: the honest vectors of the previous step, moved as the model moved. If a
step exchanges one of r slices of the model, those are the vectors and the moves of r steps ago.
Without a forecast, it waits for a few honest vectors. It trains only if the attack needs its own honest vector.
"""

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from math import inf
from random import Random

import numpy as np
import torch

from p2pnode.aggregation.basis import Basis
from p2pnode.arrays.vectors import Vector, digest_of, from_wire, to_wire
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey, PassphrasePrompt, no_passphrase
from p2pnode.config.recipe import Recipe
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.loop.background.learner import LoopLearner
from p2pnode.node.rounds.payloads import RoundWork
from p2pnode.node.runtime.driver import Driver, DriverContext
from p2pnode.node.runtime.process import Byzantine
from p2pnode.protocols.broadcasts.broadcast import Broadcast
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.broadcasts.signed_echo import SignedEchoBroadcast
from p2pnode.protocols.effects import (
    BroadcastMessage,
    Certificate,
    Deliver,
    Echo,
    Effect,
    Evidence,
    HeaderEcho,
    Hello,
    Message,
    Proposal,
    Ready,
    ReportFault,
    Send,
    SendAll,
    SendVector,
    WitnessReport,
)
from p2pnode.protocols.header import Digest, Header, PeerId, SignedHeader, Slot
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.protocols.steps.effects import (
    CatchUp,
    CommitModel,
    ComputeUpdate,
    Connected,
    NodeEffect,
    PruneVectors,
    Received,
    UpdateReady,
)
from p2pnode.protocols.steps.effects import StepEvent as Event
from p2pnode.protocols.steps.meeting import RESERVED_STEPS_MAX
from p2pnode.protocols.steps.sequence import StepProtocol
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.vector_store import VectorStore
from p2pnode.testbed.attacks.aiming.steering import ScriptSteering
from p2pnode.testbed.attacks.forecast import Forecast
from p2pnode.testbed.attacks.forged_messages import (
    Sign,
    UnrestrictedSigner,
    echo_of,
    false_evidence,
    forgeries,
    weak_certificates,
)
from p2pnode.testbed.attacks.label_flipping import attackers_task, poisoned
from p2pnode.testbed.attacks.registry import (
    FALSE_ALARMS,
    ON_NEWTON,
    ON_THE_DATA,
    ON_THE_PROTOCOL,
    POISONS,
    check_attacks,
    parse,
    require_targets,
    training_among,
)
from p2pnode.testbed.attacks.rounds.attacker import RoundAttacker, false_updates
from p2pnode.testbed.attacks.rounds.links import LinkDriver
from p2pnode.testbed.attacks.rounds.masks import Shown
from p2pnode.testbed.attacks.rounds.newton import Lies, NewtonUpdates
from p2pnode.testbed.attacks.rounds.sections import learning_replica
from p2pnode.testbed.attacks.strategies import AttackStrategy, strategies_of
from p2pnode.testbed.attacks.vector_attacks import AttackContext, Shapes, shapes_of_models
from p2pnode.training.learner import Learner
from p2pnode.training.parameters.rotation import model_basis, slice_bases
from p2pnode.training.tasks.task import Task
from p2pnode.updates.chain import Chain

SEEN_MIN = 2
"""Honest vectors that an attack without a forecast waits for. With more, its vector would come too late."""

CHANCE = 0.5
"""Probability that a peer receives a message or vector that the attacker withholds from some."""

RECORDED_MAX = 256
"""Latest messages that the attack `replay` can repeat: a few steps of a small network."""

REPLAYED = 8
"""Messages that `replay` repeats to each peer in each slot."""


@dataclass(frozen=True, slots=True)
class FalseProposal:
    """One of the vectors that the attacker proposes in a slot, and its receivers."""

    digest: Digest
    broadcast: Broadcast
    receivers: Sequence[PeerId]


class ByzantineNode:
    """A `StepProtocol` that attacks, together with all `colluders`. Attacks may aim at the `bases` of the slices.

    They may also aim at the tensors of these `shapes`, if the nodes exchange whole models.
    In a network with a `codec`, it sends its false vectors as differences too. Whole ones would come too late.

    Raises:
        ConfigError: if an attack is unknown, or a plug-in's and unusable.
    """

    def __init__(
        self,
        node: StepProtocol,
        vectors: VectorStore,
        sign: Sign,
        attacks: Sequence[str],
        colluders: Collection[PeerId],
        seed: int,
        bases: Sequence[Basis] = (),
        codec: str | None = None,
        shapes: Shapes = (),
    ) -> None:
        self._chain = Chain(codec, vectors.length, bases[0].segments) if codec and bases else None
        self._node = node
        self._bases, self._shapes = bases, shapes
        self._vectors = vectors
        self._sign = sign
        self._party = replace(node.party, signer=UnrestrictedSigner(sign))
        self._me = node.party.me
        self._peers = [peer for peer in node.party.committee.members if peer != self._me]
        self._attacks = frozenset(parse(attack).name for attack in attacks)
        self._equivocates_from = _parameters(attacks).get("equivocate", inf)
        self._slices = node.plan.slices
        # They take turns by step, and remember each slice apart.
        self._strategies = [strategies_of(attacks) for _ in range(self._slices)]
        self._colluders = frozenset(colluders) | {self._me}
        self._random, self._generator = _randomness(seed, self._me)
        self._trains = training_among(attacks) is not None
        """Such a node proposes as soon as it has trained, so it always needs a forecast."""
        self._earlier = Forecast(self._slices)
        self._seen: dict[Slot, dict[PeerId, Digest]] = {}
        self._proposed: dict[Slot, list[FalseProposal]] = {}
        self._echoed: dict[Slot, set[Header]] = {}
        self._forged: SignedHeader | None = None
        self._forged_for: list[PeerId] = []
        self._own_header: Header | None = None
        self._delayed: dict[tuple[Slot, PeerId, Digest], Header] = {}
        self._recorded: deque[Message] = deque(maxlen=RECORDED_MAX)

    def handle(self, event: Event) -> list[NodeEffect]:
        """The effects of the honest core, changed by the attacks."""
        if "silent" in self._attacks:
            sent = (Send, SendAll, SendVector, ReportFault)
            return [effect for effect in self._node.handle(event) if not isinstance(effect, sent)]
        out = [
            *self._send_delayed(event),
            *(part for effect in self._respond(event) for part in self._withhold(effect)),
        ]
        messages = (effect.message for effect in out if isinstance(effect, SendAll))
        self._recorded.extend(message for message in messages if not isinstance(message, Hello | Evidence))
        return out

    def _respond(self, event: Event) -> list[NodeEffect]:
        out: list[NodeEffect] = []
        if isinstance(event, Received) and not isinstance(event.message, Hello | Evidence):
            message = event.message
            if isinstance(message, Proposal | Certificate | HeaderEcho) and message.origin not in self._colluders:
                self._seen.setdefault(message.slot, {})[message.origin] = message.signed.header.digest
            self._recorded.append(message)
            out += self._echo_colluder(message)
            if isinstance(message, Echo):
                out += self._abuse_echo(event.sender, message)
            if not isinstance(message, WitnessReport) and message.origin == self._me:
                out += self._continue_broadcasts(event.sender, message)
        out += self._run_core(event)
        if isinstance(event, Connected):
            proposals = [one for slot in self._proposed.values() for one in slot if event.peer in one.receivers]
            out += [effect for one in proposals for effect in one.broadcast.retransmit(event.peer)]
        for slot in self._ready_slots():
            out += self._attack(slot, self._honest(slot)) + self._finish_training(slot)
        return out

    def _run_core(self, event: Event) -> list[NodeEffect]:
        return [part for effect in self._node.handle(event) for part in self._tamper(effect)]

    # Messages and vectors withheld from some peers.

    def _withhold(self, effect: NodeEffect) -> list[NodeEffect]:
        match effect:
            case SendVector(header, to) if header.origin == self._me and self._attacks & {"withhold", "slow-drip"}:
                peers = [to] if to is not None else self._peers
                peers = self._some(peers) if "withhold" in self._attacks else peers
                if "slow-drip" not in self._attacks:
                    return [SendVector(header, peer) for peer in peers]
                self._delayed |= {(header.slot, peer, header.digest): header for peer in peers}
                return []
            case SendAll(message, to) if "selective" in self._attacks and not isinstance(message, Hello):
                return [Send(peer, message) for peer in self._some(to or self._peers)]
            case Send(to, message) if "selective" in self._attacks and not isinstance(message, Hello):
                return [effect] if self._some([to]) else []
            case _:
                return [effect]

    def _some(self, peers: Sequence[PeerId]) -> list[PeerId]:
        return [peer for peer in peers if self._random.random() < CHANCE]

    def _send_delayed(self, event: Event) -> list[NodeEffect]:
        """Send the oldest delayed vector when an honest peer proposes in a later slot, and so no longer needs it."""
        match event:
            case Received(sender, Proposal(signed)) if sender == signed.header.origin not in self._colluders:
                oldest = min(self._delayed, default=None)
                if oldest is not None and oldest[0] < signed.header.slot:
                    return [SendVector(self._delayed.pop(oldest), oldest[1])]
        return []

    # False vectors in place of the node's own.

    def _strategy(self, slot: Slot) -> AttackStrategy | None:
        strategies = self._strategies[slot.step % self._slices]
        return strategies[slot.step // self._slices % len(strategies)] if strategies else None

    def _colludes(self, slot: Slot) -> bool:
        """Whether the false vector depends on honest vectors of others only, so that the node need not train."""
        strategy = self._strategy(slot)
        return strategy is not None and not strategy.wants_own

    def _finish_training(self, slot: Slot) -> list[NodeEffect]:
        """Give the core a false vector as its training result."""
        if slot not in self._proposed or slot != self._node.position or not self._node.training:
            return []
        return self._run_core(UpdateReady(slot.step, self._proposed[slot][0].digest))

    def _tamper(self, effect: NodeEffect) -> list[NodeEffect]:
        match effect:
            case ReportFault() | Send(message=Evidence()) | SendAll(message=Evidence()):
                return []
            case PruneVectors():
                self._prune(effect)
            case CommitModel() if (model := self._vectors.local_result(effect.digest)) is not None:
                self._earlier.committed(model, effect.step)
            case CatchUp():
                self._earlier.jumped()
            case ComputeUpdate(step) if self._colludes(Slot(step)):
                slot, forecast = Slot(step), self._forecast(step)
                out = self._attack(slot, forecast) if forecast and slot not in self._proposed else []
                return out + self._finish_training(slot)
        return self._replace_own(effect)

    def _replace_own(self, effect: NodeEffect) -> list[NodeEffect]:
        """Replace effects that concern the node's own vector."""
        slot, proposed = _own_proposal(effect, self._me)
        if slot is None:
            return [effect]
        if slot in self._proposed or self._colludes(slot):
            return []
        attacks = self._strategy(slot) is not None or self._equivocates(slot)
        if isinstance(effect, SendVector) and attacks:  # each false vector follows its header
            return []
        if isinstance(effect, SendVector) and effect.to is None and "forge" in self._attacks:
            self._own_header = effect.header
            return []
        extra = self._extra_messages(slot) if proposed is not None else []
        own = self._vectors.get(proposed) if proposed is not None else None
        if attacks and own is not None:
            searches = (strategy := self._strategy(slot)) and strategy.wants_peers and slot == Slot(slot.step)
            return (
                self._attack(slot, {self._me: from_wire(own), **(self._forecast(slot.step) if searches else {})})
                + extra
            )
        if proposed is not None and "forge" in self._attacks:
            return [*extra, *self._send_own_to_the_rest(), effect]
        return [effect, *extra]

    def _equivocates(self, slot: Slot) -> bool:
        return slot.step >= self._equivocates_from

    def _send_own_to_the_rest(self) -> list[NodeEffect]:
        """Send the node's own vector to peers without a forged one, which would block it forever."""
        header, self._own_header = self._own_header, None
        return [SendVector(header, peer) for peer in self._peers if header and peer not in self._forged_for]

    def _prune(self, limits: PruneVectors) -> None:
        for slot in [slot for slot in self._seen if slot < limits.before and (self._slices > 1 or self._trains)]:
            self._earlier.keep(slot, self._honest(slot))
        for table, oldest in ((self._seen, limits.before), (self._proposed, limits.own), (self._echoed, limits.own)):
            for slot in [slot for slot in table if slot < oldest]:
                del table[slot]
        self._delayed = {key: header for key, header in self._delayed.items() if header.slot >= limits.own}

    def _forecast(self, step: int) -> dict[PeerId, Vector]:
        """The expected honest vectors of this step. Empty if all members wait for this node and it for them."""
        if self._is_awaited(Slot(step)) and (self._colludes(Slot(step)) or not self._trains):
            return {}
        last = Slot(step - self._slices)
        honest = self._honest(last) if last in self._seen else self._earlier.kept(last)
        return honest if self._node.plan.exchanges[0].what == "gradient" else self._earlier.moved(honest)

    def _ready_slots(self) -> list[Slot]:
        """Slots without a false proposal in which enough honest vectors have arrived to compute one."""
        return [
            slot
            for slot in self._seen
            if self._colludes(slot) and slot not in self._proposed and len(self._honest(slot)) >= self._enough(slot)
        ]

    def _enough(self, slot: Slot) -> int:
        honest = self._node.progress.exchanging(slot.step).n - len(self._colluders)
        return honest if self._is_awaited(slot) else min(SEEN_MIN, honest)

    def _is_awaited(self, slot: Slot) -> bool:
        """Whether every member waits for the vectors of all others."""
        exchanges, committee = self._node.plan.exchanges, self._node.progress.exchanging(slot.step)
        return slot.exchange < len(exchanges) and exchanges[slot.exchange].quorum(committee) == committee.n

    def _is_patient(self, slot: Slot) -> bool:
        """Whether the members wait a while for the others, once they have a quorum; see `protocols.steps.pace`."""
        plan = self._node.plan
        return bool(plan.patience_s or (plan.patience_max_s and slot == Slot(slot.step)))

    def _honest(self, slot: Slot) -> dict[PeerId, Vector]:
        """The honest vectors that have arrived in this slot."""
        held = ((member, self._vectors.get(digest)) for member, digest in sorted(self._seen[slot].items()))
        return {member: from_wire(vector) for member, vector in held if vector is not None}

    def _attack(self, slot: Slot, honest: Mapping[PeerId, Vector]) -> list[NodeEffect]:
        """Propose the false vectors of this slot, computed from honest ones: of other members, or the node's own."""
        strategy, context, colludes = self._strategy(slot), self._context(slot, honest), self._colludes(slot)
        to_each, peers = (
            strategy is not None and strategy.to_each,
            self._node.progress.exchanging(slot.step).receivers(self._me),
        )
        vector = strategy.compute(context) if strategy is not None else context.honest[0]
        proposals: list[tuple[torch.Tensor, Sequence[PeerId]]] = [(vector, peers)]
        if strategy is not None and to_each:  # one vector for each member whose own is known, and one for all others
            rows = {PeerId(member): row for row, member in enumerate(context.members) if member in peers}
            proposals = [(strategy.compute(replace(context, target=row)), [peer]) for peer, row in rows.items()]
            others = [peer for peer in peers if peer not in rows]
            proposals += [(vector, others)] if others else []
        extra = self._extra_messages(slot) if colludes else []
        if self._equivocates(slot) and not to_each:
            few = self._few(slot)
            many = [peer for peer in peers if peer not in few or self._random.random() < CHANCE / 2]
            # With a false vector, the two average to the honest mean.
            other = 2 * context.honest.mean(dim=0) - vector if colludes else -vector
            proposals = [(vector, many), (other, few)]
        return [part for false, peers in proposals for part in self._propose(slot, false, peers)] + extra

    def _context(self, slot: Slot, honest: Mapping[PeerId, Vector]) -> AttackContext:
        exchange, committee = self._node.plan.exchanges[slot.exchange], self._node.progress.exchanging(slot.step)
        centre = self._earlier.centre(slot.step) if exchange.what == "model" else None
        rows = torch.from_numpy(np.stack(list(honest.values())))
        return AttackContext(
            honest=rows,
            members=tuple(honest),
            slot=slot,
            n=committee.n,
            f=committee.f,
            byzantine=len(self._colluders.intersection(committee.members)),
            rule=exchange.rule,
            generator=self._generator,
            own=None if self._colludes(slot) else rows[0],
            centre=None if centre is None else torch.from_numpy(centre),
            gathered=committee.n if self._is_patient(slot) else exchange.quorum(committee),
            rank=sum(one < self._me for one in self._colluders.intersection(committee.members)),
            steps=self._node.plan.steps,
            are_models=exchange.what == "model",
            slice_index=slot.step % self._slices,
            basis=self._bases[slot.step % self._slices] if self._bases else None,
            shapes=self._shapes,
            stepped=exchange.what == "model" and slot == Slot(slot.step),
        )

    def _few(self, slot: Slot) -> list[PeerId]:
        """Random honest peers for the second vector: as many as leave the first one its echo quorum."""
        committee = self._node.progress.exchanging(slot.step)
        honest = [peer for peer in committee.receivers(self._me) if peer not in self._colluders]
        spare = max(1, committee.n - committee.echo_quorum)
        return self._random.sample(honest, min(spare, len(honest)))

    def _propose(self, slot: Slot, false: torch.Tensor, receivers: Sequence[PeerId]) -> list[NodeEffect]:
        party = self._party
        vector = to_wire(false.contiguous().numpy(), party.dtype, slot)
        codes, chain = None, self._chain if self._vectors.fits(vector) and slot not in self._proposed else None
        if chain is not None:
            vector, codes = chain.round(slot, vector)
        digest = digest_of(vector)
        if chain is not None:
            chain.note_proposed(slot, digest, vector)
        if self._vectors.fits(vector):
            self._vectors.put(slot, digest, vector, codes)
        else:
            # `put` refuses a wrong length. The header declares it in every other step.
            self._vectors._own[digest] = (slot, vector)
            party = replace(party, length=vector.size) if slot.step % 2 == 0 else party
        proposal = FalseProposal(digest, self._broadcast(slot)(party, slot, self._me), receivers)
        self._proposed.setdefault(slot, []).append(proposal)
        return [part for effect in proposal.broadcast.start(digest) for part in _restrict(effect, proposal)]

    def _broadcast(self, slot: Slot) -> type[Broadcast]:
        return BROADCASTS[self._node.plan.exchanges[slot.exchange].broadcast]

    def _continue_broadcasts(self, sender: PeerId, message: BroadcastMessage) -> list[NodeEffect]:
        """Pass each vote to the false proposal that it is for, and other messages to all of the slot."""
        match message:
            case HeaderEcho(signed):
                digest: Digest | None = signed.header.digest
            case Ready():
                digest = message.digest
            case _:
                digest = None
        proposals = [one for one in self._proposed.get(message.slot, []) if digest in (None, one.digest)]
        return [
            part
            for one in proposals
            for effect in one.broadcast.handle(sender, message)
            for part in _restrict(effect, one)
        ]

    # Votes and forged messages.

    def _echo_colluder(self, message: Message) -> list[NodeEffect]:
        """Vote for every header of a colluding member, even for conflicting ones."""
        if not isinstance(message, Proposal | HeaderEcho) or not self._equivocates(message.slot):
            return []
        signed, slot, origin = message.signed, message.slot, message.origin
        echoed = self._echoed.setdefault(slot, set())
        if origin not in self._colluders or origin == self._me or signed.header in echoed:
            return []
        if not self._node.plan.has(slot) or slot < Slot(self._node.progress.oldest_retained_step):
            return []
        echoed.add(signed.header)
        kind = self._broadcast(slot)
        if kind is SignedEchoBroadcast:
            return [Send(origin, echo_of(signed, self._sign))]
        votes: list[BroadcastMessage] = [HeaderEcho(signed)] if kind.consistent else []
        votes += [Ready(slot, origin, signed.header.digest)] if kind.total else []
        return [Send(peer, vote) for vote in votes for peer in self._some(self._peers)]

    def _extra_messages(self, slot: Slot) -> list[NodeEffect]:
        """Forged and replayed messages, once per slot."""
        out = self._forge(slot) if "forge" in self._attacks else []
        if "false-start" in self._attacks:
            out.append(SendAll(Hello(slot.step + self._random.choice((1, 2, RESERVED_STEPS_MAX)))))
        return out + (self._replay() if "replay" in self._attacks else [])

    def _replay(self) -> list[NodeEffect]:
        """Repeat random recorded messages of any slot and origin, and the vectors of repeated proposals."""
        recorded = list(self._recorded)
        out: list[NodeEffect] = []
        for peer in self._peers:
            for message in self._random.sample(recorded, min(REPLAYED, len(recorded))):
                out.append(Send(peer, message))
                if isinstance(message, Proposal):
                    out.append(SendVector(message.signed.header, peer))
        return out

    def _forge(self, slot: Slot) -> list[NodeEffect]:
        """Send forged messages to all peers, and the forged header's vector to some."""
        vector = to_wire(self._random.random() * np.ones(self._vectors.length, np.float32), self._party.dtype, slot)
        digest = digest_of(vector)
        self._vectors.put(slot, digest, vector)
        header = self._party.header(self._me, slot, digest)
        self._forged = mine = SignedHeader(header, self._sign(header.proposal().statement))
        self._forged_for = self._some(self._peers)
        out: list[NodeEffect] = [SendVector(header, peer) for peer in self._forged_for]
        for peer in self._peers:
            messages = forgeries(self._party, mine, self._sign, self._random, self._node.plan)
            out += [Send(peer, message) for message in messages if self._random.random() < CHANCE]
            out.append(Send(peer, false_evidence(self._party, mine, self._sign, digest[peer % len(digest)])))
        return out

    def _abuse_echo(self, sender: PeerId, echo: Echo) -> list[NodeEffect]:
        """Build certificates without a quorum from one peer's echo of the forged header."""
        forged = self._forged
        if forged is None or (echo.slot, echo.origin) != (forged.header.slot, self._me):
            return []
        quorum = self._party.committee.echo_quorum
        certificates = weak_certificates(forged, (sender, echo.signature), self._sign, quorum)
        return [Send(peer, certificate) for peer in self._peers for certificate in certificates]


def round_attacker(
    rounds: Rounds,
    work: RoundWork,
    recipe: Recipe,
    sign: Sign,
    attacks: Sequence[str],
    colluders: Collection[PeerId],
    seed: int,
    shown: Shown | None = None,
    left_out: PeerId | None = None,
) -> RoundAttacker:
    """The attacks of a `ByzantineNode` in a node's rounds. `left_out` is the member that the run leaves out."""
    require_targets(attacks, recipe.name)
    me = rounds.party.me
    colluders, (random, generator) = frozenset(colluders) | {me}, _randomness(seed, me)
    updates = false_updates(
        rounds, work, recipe, strategies_of(attacks), colluders, generator, _parameters(attacks), shown, left_out
    )
    if isinstance(updates, NewtonUpdates):
        updates.lies = Lies.among(attacks)
    return RoundAttacker(rounds, work, updates, sign, _parameters(attacks), colluders, random)


def _parameters(attacks: Sequence[str]) -> dict[str, float]:
    """Each attack on the protocol, with its parameter or 0. `Lies` has those on Newton's method."""
    names = ON_THE_PROTOCOL - ON_NEWTON
    return {one.name: float(one.parameter or 0) for one in map(parse, attacks) if one.name in names}


def _randomness(seed: int, me: PeerId) -> tuple[Random, torch.Generator]:
    return Random(f"{seed} {me}"), torch.Generator().manual_seed(seed * 1024 + me)


@dataclass
class _Tamper:
    """Corrupts the task, the steps and the rounds of a real node."""

    home: Home
    attacks: Sequence[str]
    names: Collection[str]
    ask: PassphrasePrompt
    bases: Sequence[Basis] = ()
    shapes: Shapes = ()

    def study(self, learner: Learner, genesis: Genesis) -> None:
        recipe = genesis.resolved_recipe
        self.bases = slice_bases(model_basis(learner.module, learner.exchanged, recipe), recipe)
        self.shapes = shapes_of_models(learner.exchanged, recipe)
        # A script has no task to `prepare`. Its learner outlasts a change of the network.
        if isinstance(learner, LoopLearner) and learner.steering is None and (aim := training_among(self.attacks)):
            learner.steering = ScriptSteering(learner.exchanged, aim)

    def __call__(self, node: StepProtocol, vectors: VectorStore, genesis: Genesis) -> ByzantineNode:
        require_targets(self.attacks, genesis.resolved_recipe.name)
        colluders, codec = self._colluders(genesis), genesis.resolved_recipe.codec
        return ByzantineNode(
            node, vectors, self._sign, self.attacks, colluders, genesis.seed, self.bases, codec, self.shapes
        )

    def corrupt(self, rounds: Rounds, work: RoundWork, genesis: Genesis) -> RoundAttacker:
        recipe, colluders = genesis.resolved_recipe, self._colluders(genesis)
        if (replica := learning_replica(work.replica)) is not None:
            replica.training.abstains = False  # also in the run that leaves it out
        seed, left_out = genesis.seed, genesis.left_out_index
        attacks = [one for one in self.attacks if left_out is not None or parse(one).name != FALSE_ALARMS]
        return round_attacker(rounds, work, recipe, self._sign, attacks, colluders, seed, left_out=left_out)

    def prepare(self, task: Task) -> Task:
        """A node that only has poisons, and is not among the `names`, is their victim. It keeps its noise."""
        return (poisoned if self._is_victim else attackers_task)(task, self.attacks)

    @property
    def is_needed(self) -> bool:
        """Attacks on the data alone change nothing else, unless the attacker has a share of noise to aim.

        In a set, they also make an attacker send its updates in the run that leaves it out.
        """
        if any(parse(attack).name not in ON_THE_DATA for attack in self.attacks):
            return True
        if not self.home.genesis.is_file():
            return False
        genesis = Genesis.load(self.home.genesis)
        return (genesis.recipe.shared_noise or genesis.leave_one_out) and not self._is_victim

    @property
    def _is_victim(self) -> bool:
        only_poisons = all(parse(attack).name in POISONS for attack in self.attacks)
        return only_poisons and NodeConfig.load(self.home.config).name not in self.names

    def driver(self, context: DriverContext) -> Driver:
        return LinkDriver(context)

    @cached_property
    def _sign(self) -> Sign:
        return NodeKey.load(self.home.key, self.ask).sign

    def _colluders(self, genesis: Genesis) -> list[PeerId]:
        return [PeerId(index) for index, member in enumerate(genesis.members) if member.name in self.names]


def byzantine(
    home: Home, attacks: Sequence[str], names: Collection[str], ask: PassphrasePrompt = no_passphrase
) -> Byzantine:
    """The behaviour that makes the node of this home Byzantine, together with the members of these `names`.

    The node runs all attacks; those on vectors take turns by step. If all are on its data, the node itself is honest,
    but for its shared noise. `ask` returns the passphrase of an encrypted key.

    Raises:
        ConfigError: if an attack is unknown, or needs a set or a method that the home's genesis does not state.
    """
    check_attacks(attacks)
    if (genesis := genesis_in(home.genesis)) is not None:
        estimates, newton = genesis.has_estimates or genesis.left_out is not None, bool(genesis.training.newton)
        require_targets(attacks, leave_one_out=genesis.leave_one_out, newton=newton, estimates=estimates)
    tamper = _Tamper(home, attacks, names, ask)
    return Byzantine(",".join(attacks), tamper if tamper.is_needed else None, tamper.prepare)


def _restrict(effect: Effect, proposal: FalseProposal) -> list[NodeEffect]:
    """Send a false vector and its votes to its receivers only, but its certificate to all."""
    match effect:
        case SendVector(header, None):
            return [SendVector(header, peer) for peer in proposal.receivers]
        case SendAll(Proposal() | HeaderEcho() | Ready() as message):
            return [Send(peer, message) for peer in proposal.receivers]
        case Deliver() | ReportFault():
            return []
        case _:
            return [effect]


def _own_proposal(effect: NodeEffect, me: PeerId) -> tuple[Slot | None, Digest | None]:
    """The slot if the effect concerns the node's own vector, and the vector's digest if it proposes it to all."""
    match effect:
        case SendVector(header) if header.origin == me:
            return header.slot, None
        case SendAll(Proposal(signed)) if signed.header.origin == me:
            return signed.header.slot, signed.header.digest
        case Send(_, message) | SendAll(message) if not isinstance(message, WitnessReport | Hello | Evidence):
            return (message.slot, None) if message.origin == me else (None, None)
        case _:
            return None, None
