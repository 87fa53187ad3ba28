"""A simulated process: a node's core, its memory, and the disk that survives a crash."""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from random import Random
from typing import Any

from p2pnode.arrays.vectors import Vector, WireVector
from p2pnode.config.identity.batch_signatures import sign_batch
from p2pnode.config.identity.keys import NodeKey, SignatureVerifier
from p2pnode.node.core import NodeCore
from p2pnode.node.events import Event
from p2pnode.node.rounds.round_engine import RoundEngine
from p2pnode.node.steps.step_engine import StepEngine
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.effects import Deliver, Effect, Message, WitnessReport
from p2pnode.protocols.errors import UsageError
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import Digest, Header, PeerId, Signature, SigningRequest, Slot, Verify
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.protocol import Protocol as AnyProtocol
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.protocols.steps.agreements import Agreements
from p2pnode.protocols.steps.plan import StepPlan
from p2pnode.protocols.steps.progress import Progress
from p2pnode.protocols.steps.sequence import StepProtocol
from p2pnode.storage.checkpoint import OUTBOX_STEPS
from p2pnode.storage.vector_store import VectorStore
from p2pnode.testbed.attacks.forged_messages import Sign
from p2pnode.testbed.simulation.learners import RandomLearner, SimulatedTrainer
from p2pnode.testbed.simulation.links import VectorLink
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.updates.chain import Chain

SCORE_HALF_LIFE_S = 3600.0

RESERVED_STEPS = (0, 1, 3, 8)
"""Each node reserves one of these numbers of steps at a time, within the limit of a real node, or 1 if that is 0."""


type Learner = RandomLearner | SimulatedTrainer


class Disk:
    """Signs for one node. It remembers signatures, proposals and checkpoints across crashes.

    A killed process loses nothing. A power cut loses the signatures and proposals of reserved steps, for which the node
    does not wait for the disk. The node then signs nothing new for these steps.

    Args:
        sign: signs anything as this node.
        ahead: steps that the node reserves at a time, as `p2pnode.storage.signer` does.
        last_pass: the first of the last steps, which are never reserved.

    Attributes:
        batched: the step of each statement that this process has signed with a batch signature, by its slot key.
    """

    def __init__(self, sign: Callable[[bytes], Signature], ahead: int = 0, last_pass: int = 0) -> None:
        self.sign_anything = sign
        self._ahead = ahead
        self._last_pass = last_pass
        self._min_step = 0
        self._reserved_until = 0
        self._durable: dict[str, bytes] = {}
        self._pending: dict[str, bytes] = {}
        self._unreserved_step: int | None = None
        """The latest step of a pending signature that needs a flush."""
        self.outbox: dict[Slot, tuple[Digest, WireVector]] = {}
        self.checkpoint: tuple[int, Any] | None = None
        self.evidence: dict[PeerId, Equivocation] = {}
        self.batched: dict[str, int] = {}
        self._ahead_of_time: dict[bytes, Signature] = {}

    def sign(self, claim: SigningRequest) -> Signature | None:
        if not self.reserve(claim):
            return None
        return self._ahead_of_time.get(claim.statement) or self.sign_anything(claim.statement)

    def sign_batch(self, claims: Iterable[SigningRequest]) -> None:
        allowed = [claim for claim in claims if self.reserve(claim)]
        self._ahead_of_time = sign_batch(self.sign_anything, [claim.statement for claim in allowed])
        if len(allowed) > 1:
            self.batched |= {claim.slot_key: claim.step for claim in allowed}

    def forget_batches(self) -> None:
        """Drops the batch signatures, which a node holds only in memory. After a restart, it may form other batches."""
        self._ahead_of_time, self.batched = {}, {}

    @property
    def has_unflushed_batch(self) -> bool:
        return not self._pending.keys().isdisjoint(self.batched)

    def reserve(self, claim: SigningRequest) -> bool:
        known = self.reserved(claim.slot_key)
        if known is not None or claim.step < self._min_step:
            return known == claim.statement
        self._pending[claim.slot_key] = claim.statement
        if claim.step >= self._reserved_until:
            self._unreserved_step = max(self._unreserved_step or 0, claim.step)
        return True

    def reserved(self, slot_key: str) -> bytes | None:
        return self._durable.get(slot_key) or self._pending.get(slot_key)

    def flush(self) -> None:
        """Make signatures durable, and reserve the next steps. A node calls it before it sends."""
        if self._unreserved_step is None:
            return
        self._durable |= self._pending
        self._pending = {}
        self._reserved_until = max(self._reserved_until, min(self._unreserved_step + self._ahead, self._last_pass))
        self._unreserved_step = None

    def cut_power(self) -> None:
        self._pending = {}
        self._min_step = self._reserved_until
        self.outbox = {slot: kept for slot, kept in self.outbox.items() if slot.step >= self._min_step}

    def propose(self, slot: Slot, digest: Digest, vector: WireVector) -> tuple[Digest, WireVector]:
        """Store a slot's proposal durably, and return it. A proposal from before a crash takes precedence."""
        self.outbox = {old: kept for old, kept in self.outbox.items() if old.step > slot.step - OUTBOX_STEPS}
        return self.outbox.setdefault(slot, (digest, vector))

    @property
    def first_step(self) -> int:
        """The step in which a restarted node resumes."""
        proposed = max((slot.step for slot in self.outbox if slot == Slot(slot.step)), default=0)
        return max(proposed, self._min_step, self.model_step)

    @property
    def model_step(self) -> int:
        """Completed steps of the saved model."""
        return self.checkpoint[0] if self.checkpoint is not None else 0


@dataclass(slots=True, eq=False)
class Process:
    """One running copy of a node.

    Args:
        member: the node's identity. Twins share one.
        epoch: number of crashes. Events from an earlier epoch are dropped.
        left: whether it finished and no peer needs it.
        inbox: events that it will handle together.
        unread: messages from peers that it has paused.
        incoming: vectors in transit to it, by sender.
        offered: `change_count` of its vector store when waiting vectors were last offered to it.
        busy_until: virtual time at which its queued jobs are done.
        saved_state: the learner's state for the next checkpoint.
        crash_after: number of actions of the next batch before it crashes; None for no crash.
        active_at: virtual time of its last event, other than a look for stragglers.
        looks_at: virtual time of its next look for stragglers; None if it awaits none.
        chain: rounds its proposals, in a network with a codec.
    """

    member: PeerId
    disk: Disk
    learner: Learner
    core: NodeCore
    epoch: int = 0
    alive: bool = True
    left: bool = False
    inbox: list[Event] = field(default_factory=list)
    unread: dict[PeerId, list[Any]] = field(default_factory=dict)
    incoming: dict[PeerId, VectorLink] = field(default_factory=dict)
    offered: int = -1
    busy_until: float = 0.0
    saved_state: Any = None
    crash_after: int | None = None
    active_at: float = 0.0
    looks_at: float | None = None
    chain: Chain | None = None

    @property
    def steps(self) -> StepEngine:
        """The engine of an asynchronous recipe."""
        assert isinstance(self.core.engine, StepEngine)
        return self.core.engine

    @property
    def rounds(self) -> Rounds:
        """Those of `consensus`."""
        assert isinstance(self.core.engine, RoundEngine)
        return self.core.engine.rounds

    def stop(self) -> None:
        """Crash, and lose everything that is only in memory."""
        self.alive, self.crash_after, self.busy_until = False, None, 0.0
        self.epoch += 1
        self.looks_at = self.chain = None
        self.inbox, self.unread, self.incoming, self.offered = [], {}, {}, -1


class BroadcastVectors(VectorStore):
    """The vectors of a node that runs a single broadcast. Its result is the broadcast vector."""

    def local_result(self, digest: Digest) -> Vector | None:
        return self.get(digest)


class IdealSignatures:
    """Unforgeable signatures: `verify` accepts only what `sign` returned."""

    def __init__(self) -> None:
        self._signed: dict[tuple[PeerId, bytes], Signature] = {}

    def sign(self, member: PeerId, statement: bytes) -> Signature:
        signature = blake2b(statement, key=b"%d" % member, digest_size=64).digest()
        return self._signed.setdefault((member, statement), signature)

    def verify(self, member: PeerId, statement: bytes, signature: Signature) -> bool:
        return self._signed.get((member, statement)) == signature


def signatures(scenario: Scenario, random: Random) -> tuple[dict[PeerId, Sign], Verify]:
    """Each member's signing function, and the common verifier: ideal, or Ed25519 with keys drawn from `random`."""
    members = scenario.committee.members
    if not scenario.real_signatures:
        ideal = IdealSignatures()
        # The real verifier takes a batch signature apart. Only its check of Ed25519 is replaced.
        with_batches = SignatureVerifier([bytes(32)] * len(members), lambda _: ideal.verify)
        signs: dict[PeerId, Sign] = {member: partial(ideal.sign, member) for member in members}
        return signs, with_batches
    keys = {member: NodeKey.of_seed(random.randbytes(32)) for member in members}
    verify = SignatureVerifier([key.public_key for key in keys.values()])
    return {member: key.sign for member, key in keys.items()}, verify


class OneBroadcast(StepProtocol):
    """A node that runs a single broadcast."""

    def __init__(self, party: Context, plan: StepPlan, origin: PeerId, **options: Any) -> None:  # noqa: ANN401
        super().__init__(party, plan, **options)
        self.agreements = _SingleAgreement(self.progress, _Single(party, plan, origin))


class _SingleAgreement(Agreements):
    def __init__(self, progress: Progress, single: _Single) -> None:
        super().__init__(progress)
        self._single = single

    def _create(self, first: Slot) -> Any:  # noqa: ANN401  behaves as an `AveragingAgreement`
        return self._single


class _Single(AnyProtocol[Digest, Message]):
    """Runs the broadcast in place of an agreement. Its result is the delivered digest."""

    def __init__(self, party: Context, plan: StepPlan, origin: PeerId) -> None:
        super().__init__(party)
        self.slots = (Slot(0),)
        self.missing = (origin,)
        self.last_proposed_slot = None
        self._broadcast = BROADCASTS[plan.exchanges[0].broadcast](party, Slot(0), origin)

    @property
    def done(self) -> bool:
        return self._broadcast.done

    def start(self, value: Digest) -> list[Effect]:
        return self._outcome(self._broadcast.start(value)) if self._broadcast.is_origin else []

    def received_from(self, sub_round: int) -> Collection[PeerId]:
        return ()

    def replay(self, values: tuple[Digest, ...]) -> list[Effect]:
        raise UsageError(f"there is no step before {self.slots[0]}, so it has no values to replay: {values}")

    def handle(self, sender: PeerId, message: Message) -> list[Effect]:
        if isinstance(message, WitnessReport) or message.origin != self._broadcast.origin:
            return self._report_fault(sender, Fault.OUT_OF_TURN)
        return self._outcome(self._broadcast.handle(sender, message))

    def payload_received(self, digest: Digest) -> list[Effect]:
        return self._outcome(self._broadcast.payload_received(digest))

    def payload_invalid(self, digest: Digest) -> list[Effect]:
        return self._broadcast.payload_invalid(digest)

    def retransmit(self, peer: PeerId) -> list[Effect]:
        return self._broadcast.retransmit(peer)

    def finalize(self) -> list[Effect]:
        return self._broadcast.finalize()

    def _outcome(self, effects: list[Effect]) -> list[Effect]:
        return [
            Deliver(effect.value.digest) if isinstance(effect, Deliver) and isinstance(effect.value, Header) else effect
            for effect in effects
        ]
