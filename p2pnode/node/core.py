"""Decides everything that a node does: events in, actions out. No clock, socket, disk, thread or torch.

`NodeRuntime` performs the actions with asyncio, real links and disks; the simulator performs the same actions at
virtual time. So what the simulator checks is what users run.

A shell takes all events that are there, calls `handle` once, makes durable what was signed, and then performs the
actions in order. After that it offers the vectors that wait on the wire to `admit` again.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from p2pnode.config.batch_signatures import BATCH_MIN
from p2pnode.config.changes import applies, can_change, succession
from p2pnode.config.genesis import Genesis
from p2pnode.config.recipe import Recipe
from p2pnode.network.codec import Done, Have, Want
from p2pnode.network.peer_scores import PeerScores
from p2pnode.node.events import (
    Action,
    Aggregated,
    ApplyGradient,
    CatchUp,
    ChangeReceived,
    CheckStragglers,
    CommitModel,
    Compute,
    ComputeGradient,
    Connected,
    Disconnect,
    Disconnected,
    Ends,
    Event,
    Finish,
    FlushEchoes,
    GraceOver,
    GradientReady,
    Job,
    Leave,
    Log,
    ModelReady,
    NodeEffect,
    OwnerApproves,
    PatienceOver,
    PauseReading,
    PrefetchGradient,
    PruneVectors,
    Received,
    RequestVector,
    ResultReady,
    SendTransfer,
    SetTimer,
    Stalled,
    Started,
    StepEvent,
    Timer,
    TimerExpired,
    TransferMessage,
    UpdateReady,
    VectorIncomplete,
    VectorInvalid,
    VectorReceived,
    VectorStored,
)
from p2pnode.node.rounds.round_engine import RoundHandler, RoundsStart, StepsInRounds
from p2pnode.node.steps.echo_batching import EchoBatcher
from p2pnode.node.steps.patience import Patience
from p2pnode.node.steps.stale_model import ModelAge
from p2pnode.node.steps.step_protocol import StepProtocol
from p2pnode.node.steps.stragglers import StragglerDetector
from p2pnode.node.steps.transfers import VectorTransfers
from p2pnode.protocols.change import Change
from p2pnode.protocols.effects import (
    AcceptVector,
    Aggregate,
    Deliver,
    FetchVector,
    Hello,
    ReportFault,
    Send,
    SendAll,
    SendVector,
)
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import Digest, Header, PeerId, Signer, SigningRequest, Slot, Verify
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.reconfiguration import (
    BallotTimer,
    ChangeEffect,
    Decided,
    Memory,
    Reconfiguration,
    StartTimer,
)
from p2pnode.protocols.rounds.downloads import Source
from p2pnode.protocols.rounds.effects import After, Notice, RoundEvent, RoundReceived, RoundsOver, RoundTimer
from p2pnode.protocols.rounds.handover import Succession
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission, VectorStore
from p2pnode.vectors import Vector, WireVector

STRAGGLERS_EVERY_S = 0.2
"""How often the node looks for stragglers: it reports one, and asks others for its vector, within a second."""

STALLED_LOOKS = 25
"""A node that waited for a quorum during so many looks for stragglers, 5 s, may skip its step."""

_BACKOFF_MAX = 8
"""A node waits at most this many usual delays before it asks the next holder. A third of them may be Byzantine."""


@dataclass(frozen=True, slots=True)
class CoreStart:
    """Where a node starts, or resumes after a restart.

    Args:
        member: the node's member index.
        length: elements of a vector.
        retained: past steps that the node still answers.
        first_step: the step to begin with.
        proposed: the node's latest vectors, by slot.
        proofs: proofs of equivocation that it holds, by the accused.
        grace_s: seconds that it stays after its last step, for peers that still need it.
        spare_vectors: peers' vectors of finished slots that it keeps in memory.
        own_in_memory: whether its own old vectors are in memory, not on disk.
        ban_s, score_half_life_s, scores, now: of `PeerScores`, as they are at the time `now`.
        changes: what the node remembers of the network's change.
        model_step: completed steps of its model; None never resynchronises it.
        rounds: where its rounds begin, if the recipe has any.
    """

    member: PeerId
    length: int
    retained: int
    first_step: int
    proposed: Mapping[Slot, Digest]
    proofs: Mapping[PeerId, Equivocation]
    grace_s: float
    spare_vectors: int
    own_in_memory: bool
    ban_s: float
    score_half_life_s: float
    scores: bytes
    now: float
    changes: Memory
    model_step: int | None = None
    rounds: RoundsStart | None = None


class EventHandler(Protocol):
    """A `StepProtocol`, or one that a Byzantine node tampers with."""

    def handle(self, event: StepEvent) -> list[NodeEffect]: ...


class NodeCore:
    """Every decision of one node.

    Args:
        protocol: the node's part in the protocols.
        vectors: the vectors that are here. The shell puts into it what arrives and what it computes.
        partials: the vectors of which only the beginning is here.
        scores: the peers' faults and bans.
        grace_s: seconds that the node stays after its last step, for peers that still need it.
        sign_batch: signs several echoes at once, so that the protocol finds them signed. None: the node signs each by
            itself, and holds none back.
        handler: takes the protocol's events in its place, in a Byzantine node.
        stragglers_every_s: seconds between two looks for stragglers.
        changes: the node's part in changing the network; None if it cannot change.
        rounds: its part in rounds on one common state, if the recipe has any. They begin where `protocol` finishes.
        succession: tells the rounds what a decided change leads to.
    """

    def __init__(
        self,
        protocol: StepProtocol,
        vectors: VectorStore,
        partials: PartialTransfers[Any],
        scores: PeerScores,
        grace_s: float,
        sign_batch: Callable[[list[SigningRequest]], None] | None = None,
        handler: EventHandler | None = None,
        stragglers_every_s: float = STRAGGLERS_EVERY_S,
        changes: Reconfiguration | None = None,
        rounds: Rounds | None = None,
        succession: Callable[[Change], Succession] | None = None,
    ) -> None:
        self.protocol = protocol
        self.changes = changes
        self.rounds = rounds
        self.succession = succession
        self.round_handler: RoundHandler | None = rounds
        """Takes the events of the rounds. A Byzantine node replaces it."""
        self._end = protocol.end
        self.vectors = vectors
        self.partials = partials
        self.scores = scores
        self.stragglers = StragglerDetector(protocol, vectors, STALLED_LOOKS * stragglers_every_s)
        self.connected: set[PeerId] = set()
        self.done = False
        """Whether the final model is evaluated."""
        self._me = protocol.party.me
        self._recipe: Recipe = protocol.recipe
        self._handler: EventHandler = handler or protocol
        self._transfers = VectorTransfers(vectors, partials)
        self._batcher = EchoBatcher(protocol.recipe if sign_batch else None, protocol.party.committee)
        self._patience = Patience(protocol)
        self._doubted_step = -1
        self._sign_batch = sign_batch
        self._grace_s = grace_s
        self._stragglers_every_s = stragglers_every_s
        self._paused: set[PeerId] = set()
        self._done_peers: set[PeerId] = set()
        self._actions: list[Action] = []
        self._follow_ups: list[Event] = []
        self._now = 0.0
        vectors.set_window(protocol.position, Slot(protocol.oldest_retained_step), protocol.lookahead_slot)

    @property
    def handler(self) -> EventHandler:
        """The protocol, or the Byzantine node around it."""
        return self._handler

    @property
    def phase(self) -> str:
        """The node's current activity, for the status page."""
        if self.protocol.finished:
            return "finished" if self.done else "evaluating"
        if self.protocol.training and self.protocol.resync_slot is None:
            return "training"
        return "waiting" if self.protocol.missing_peers or self._patience.awaited else "aggregating"

    def admit(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        """Whether to take a vector that a peer is about to send, before any memory is taken for it.

        A vector whose header is still on its way waits. So does a vector of a later slot, unless it blocks one that the
        node requested from this peer: then the node drops it.
        """
        if self.rounds is not None:
            if self.rounds.downloads.admits(Source(peer, slot, digest, nbytes)):
                return Admission.TAKE
            if slot.step >= self.rounds.plan.first.step:
                return Admission.DISCARD
        admission = self.vectors.admit(peer, slot, digest, nbytes)
        if admission is not Admission.WAIT or slot <= self.protocol.lookahead_slot:
            return admission
        return Admission.DISCARD if self._transfers.should_skip(peer, digest) else Admission.WAIT

    def is_allowed(self, peer: PeerId, now: float) -> bool:
        """Whether a link to this peer may be opened."""
        return not self.scores.banned(peer, now)

    def handle(self, events: Sequence[Event], now: float) -> list[Action]:
        """What follows from these events, in order.

        Args:
            events: all that happened since the last call.
            now: seconds on a clock that never goes back.
        """
        self._actions, self._now = [], now
        self._follow_ups = [ready for event in events for ready in self._release_echoes(event)]
        while self._follow_ups:
            batch, self._follow_ups = self._follow_ups, []
            self._sign_echoes(batch)
            for event in batch:
                self._take(event)
        if (aggregate := self._patience.release()) is not None:
            self._compute(aggregate)
        self._run_rounds()
        self.stragglers.note(now)
        if self.protocol.defers or self._paused:
            self._apply_backpressure({event.sender for event in events if isinstance(event, Received)})
        for peer, want in self._transfers.retry_skipped():
            self._actions.append(SendTransfer(peer, want))
        return self._actions

    # Events.

    def _release_echoes(self, event: Event) -> Sequence[Event]:
        """The event, or the vectors whose echoes the node signs together because of it."""
        match event:
            case VectorStored(digest, True):
                return self._vector_here(digest)
            case TimerExpired(FlushEchoes(slot)):
                return [VectorReceived(digest) for digest in self._batcher.flush(slot)]
            case _:
                return (event,)

    def _vector_here(self, digest: Digest) -> list[VectorReceived]:
        ready, held = self._batcher.vector_received(digest)
        for slot in held:
            self._actions.append(SetTimer(FlushEchoes(slot), self.stragglers.deadline(slot)))
        return [VectorReceived(one) for one in ready]

    def _sign_echoes(self, events: Iterable[Event]) -> None:
        if self._sign_batch is None:
            return
        received = [event.digest for event in events if isinstance(event, VectorReceived)]
        requests = [request for digest in received for request in self.protocol.pending_signatures(digest)]
        if len(requests) >= BATCH_MIN:
            self._sign_batch(requests)

    def _take(self, event: Event) -> None:
        if isinstance(event, RoundEvent):
            self._take_round(event)
            return
        match event:
            case VectorReceived(digest) if not self.vectors.has(digest):
                pass  # the node skipped steps in this batch, and pruned it; if another step needs it, it comes again
            case Received() | VectorReceived() | VectorInvalid() | Aggregated() | ModelReady() | GradientReady():
                self._run_protocol(event)
            case TransferMessage(sender, message):
                self._take_transfer(sender, message)
            case TimerExpired(timer):
                self._expire(timer)
            case VectorStored(digest):
                self._run_protocol(VectorInvalid(digest))
            case VectorIncomplete(sender, digest):
                self._request(sender, digest, offset=0)
                if self.rounds is not None:
                    self.rounds.downloads.interrupted(sender, digest)
            case Disconnected(peer, malformed):
                self.connected.discard(peer)
                if self.rounds is not None:
                    self.rounds.disconnected(peer)
                self._patience.lost(peer)
                if malformed:
                    self._report(ReportFault(peer, Fault.MALFORMED))
            case ResultReady():
                self.done = True
                self._actions += [SendTransfer(None, Done()), SetTimer(GraceOver(), self._grace_s)]
                self._leave_if_alone()
            case Connected(peer):
                self.connected.add(peer)
                if self.rounds is not None:
                    self.rounds.connected(peer)
                self._patience.connected(peer)
                self._paused.discard(peer)
                self._done_peers.discard(peer)  # it may resume after an early stop; else it repeats that it is done
                self._actions.append(SendTransfer(peer, self._transfers.connected(peer)))
                self._run_protocol(event)
                self._apply_backpressure((peer,))
                if self.done:
                    self._actions.append(SendTransfer(peer, Done()))
                if self.changes is not None:
                    self._change(self.changes.retransmit(peer))
            case ChangeReceived(sender, message):
                if self.changes is not None:
                    self._change(self.changes.handle(sender, message))
                else:
                    self._report(ReportFault(sender, Fault.OUT_OF_TURN))
            case OwnerApproves(document):
                if self.changes is not None:
                    self._change(self.changes.approve(document))
            case Ends():
                self._run_protocol(event)
            case Started():
                if self.changes is not None:
                    self._change(self.changes.start())
                self._run_protocol(event)
                if not isinstance(self.protocol, StepsInRounds):
                    self._actions.append(SetTimer(CheckStragglers(), self._stragglers_every_s))
            case UpdateReady(step, digest):
                self._prefetch(step, digest)
                self._run_protocol(event)

    def _take_transfer(self, peer: PeerId, message: Want | Have | Done) -> None:
        match message:
            case Want(slot):
                self._actions += self._transfers.peer_wants(peer, message)
                if slot.step < self.protocol.oldest_retained_step:  # it may be gone, so the peer has to catch up
                    self._actions.append(Send(peer, Hello(self.protocol.oldest_retained_step)))
            case Have():
                self._actions += self._transfers.peer_has(peer, message)
                if self._transfers.pruned(peer):  # it would wait for them forever, so it has to catch up
                    self._actions.append(Send(peer, Hello(self.protocol.oldest_retained_step)))
            case Done():
                self._done_peers.add(peer)
                self._leave_if_alone()

    def _expire(self, timer: Timer) -> None:
        match timer:
            case RequestVector(header, holders, attempt):
                if self._request(holders[0], header.digest):
                    self._request_later(header, holders[1:], attempt + 1)
            case CheckStragglers():
                self._check_stragglers()
            case BallotTimer():
                assert self.changes is not None
                self._change(self.changes.expired(timer))
            case PatienceOver(slot):
                self._patience.expire(slot)
            case RoundTimer():
                self._take_round(timer)
            case GraceOver():
                self._actions.append(Leave())

    def _check_stragglers(self) -> None:
        """Report each straggler once, and ask other peers for its missing vector. After a long wait, skip steps.

        Where it is decided that the network ends soon, the others may have left, and a removed member cannot follow. So
        a long wait ends the network for this node.
        """
        if self.protocol.finished:
            return
        for late in self.stragglers.new_stragglers(self.scores.all_banned(self._now), self._now):
            slot = late.slot
            place = {"step": slot.step, "exchange": slot.exchange, "sub_round": slot.sub_round}
            times = {"seconds": round(late.seconds, 3), "deadline": round(late.deadline, 3)}
            self._actions.append(Log("late", place | times, late.peer))
        for header, holders in self.stragglers.missing(self.connected):
            self._request_later(header, holders)
        if self.stragglers.stalled(self._now):
            if self.changes is not None and self.changes.done:
                self._run_protocol(Ends(self.protocol.position.step, decided=True))
            else:
                self._stalled()
        self._actions.append(SetTimer(CheckStragglers(), self._stragglers_every_s))

    def _stalled(self) -> None:
        """Give up the wait when its time has come. Until then, report once a step that a claim is not followed."""
        step, target = self.protocol.position.step, self.protocol.skip_target
        seconds = self.stragglers.gives_up_in(self.connected, self._now)
        if not seconds:
            if self.protocol.resync_slot is not None:
                reason = "too few peers sent their model, so the node may propose an old one. Remedy: start the others"
                self._actions.append(Log("model may be stale", {"step": step, "reason": reason}, warning=True))
            self._run_protocol(Stalled())
        elif target > step != self._doubted_step:
            self._doubted_step = step
            fields = {"to_step": target, "seconds": round(seconds), "remedy": "start the members that are missing"}
            self._actions.append(Log("skip postponed", fields, warning=True))

    def _change(self, effects: list[ChangeEffect]) -> None:
        """Perform what the change of the network takes, and tell the protocol where the network may end."""
        assert self.changes is not None
        for effect in effects:
            match effect:
                case ReportFault():
                    self._report(effect)
                case Decided(decision) if self.rounds is not None and self.succession is not None:
                    self.rounds.handover.next = self.succession(decision.change)
                    self._actions.append(effect)
                case StartTimer(timer, seconds):
                    self._actions.append(SetTimer(timer, seconds))
                case _:
                    self._actions.append(effect)
        end = Ends(self.changes.end, decided=not self.changes.waits)
        if end != self._end:
            self._end = end
            self._run_protocol(end)

    # Rounds.

    def _take_round(self, event: RoundEvent) -> None:
        if self.round_handler is not None:
            self.round_handler.take(event, self._now)
        elif isinstance(event, RoundReceived):
            self._report(ReportFault(event.sender, Fault.OUT_OF_TURN))

    def _run_rounds(self) -> None:
        if self.rounds is None or self.round_handler is None:
            return
        for effect in self.round_handler.proceed(self._now):
            match effect:
                case After(timer, seconds):
                    self._actions.append(SetTimer(timer, seconds))
                case ReportFault():
                    for spread in self.protocol.spread(effect):
                        self._perform(spread)
                case Notice(event, reason):
                    self._actions.append(Log(event, {"reason": reason}, warning=True))
                case RoundsOver():
                    self._compute(Finish())
                case _:
                    self._actions.append(effect)
        if isinstance(self.protocol, StepsInRounds):
            self.protocol.follow()
            self.partials.forget(self.rounds.downloads.wants)

    # Effects of the protocol.

    def _run_protocol(self, event: StepEvent) -> None:
        for effect in self._handler.handle(event):
            self._perform(effect)

    def _perform(self, effect: NodeEffect) -> None:
        match effect:
            case Send(to, message):
                if isinstance(message, Hello):
                    self._transfers.hello_sent(to)
                self._actions.append(effect)
            case SendAll():
                self._actions.append(effect)
            case SendVector(header, to):
                self._actions += self._transfers.stream(header, to)
            case AcceptVector(header):
                self._batcher.expect(header)
                if self.vectors.expect(header):
                    self._follow_ups += self._vector_here(header.digest)
            case FetchVector(header, holders):
                if self.vectors.expect(header):
                    self._follow_ups.append(VectorReceived(header.digest))
                else:
                    self._batcher.prioritize(header.digest)
                    self._request_later(header, holders)
            case ReportFault():
                self._report(effect)
            case PruneVectors(before, own):
                self.vectors.set_window(before, own, self.protocol.lookahead_slot, self.protocol.position)
                self._batcher.forget(own)
                self._transfers.prune()
                self._apply_backpressure(self.connected)
            case CatchUp(step):
                self._actions.append(Log("left behind", {"step": step}, warning=True))
            case Aggregate(gathered) if self._patience.hold(effect):
                self._actions.append(SetTimer(PatienceOver(gathered.slot), self._recipe.patience_s))
            case Finish() if self.rounds is not None and self.protocol.end.step >= self.rounds.plan.first.step:
                self.rounds.start()
            case Deliver():
                raise AssertionError(f"the protocol keeps {effect} to itself")
            case _:
                self._compute(effect)

    def _compute(self, job: Job) -> None:
        """Hand over the vectors with the job: the store may drop them before it begins."""
        vectors: tuple[WireVector | Vector, ...] = ()
        match job:
            case Aggregate(gathered):
                vectors = tuple(_here(self.vectors.get(digest)) for _, digest in gathered.values)
            case ApplyGradient() | ComputeGradient() | CommitModel():
                vectors = (_here(self.vectors.local_result(job.digest)),)
        self._actions.append(Compute(job, vectors))

    def _prefetch(self, step: int, digest: Digest) -> None:
        """Where the recipe takes the next gradient at the proposed model, compute it while the peers are awaited."""
        following, gradients = step + 1, self._recipe.gradient_steps(self.protocol.steps)
        if self._recipe.staleness and step == self.protocol.position.step and following < gradients:
            self._actions.append(Compute(PrefetchGradient(following), (_here(self.vectors.get(digest)),)))

    # Requests, bans, back-pressure and the end.

    def _request_later(self, header: Header, holders: tuple[PeerId, ...], attempt: int = 0) -> None:
        """Ask one holder after another, each after a longer pause, because the vector may still arrive unasked."""
        if holders:
            pause = self.stragglers.deadline(header.slot) * min(2**attempt, _BACKOFF_MAX)
            self._actions.append(SetTimer(RequestVector(header, holders, attempt), pause))

    def _request(self, peer: PeerId, digest: Digest, offset: int | None = None) -> bool:
        """Ask a peer for bytes now; whether they are still wanted."""
        want = self._transfers.request(digest, peer, offset)
        if want is not None:
            self._actions.append(SendTransfer(peer, want))
        return want is not None

    def _report(self, report: ReportFault) -> None:
        """Record a fault, and ban the peer if its score reaches the limit."""
        self._actions.append(report)
        if self.rounds is not None and report.evidence is not None:
            self.rounds.attendance.convicted.add(report.peer)
        if report.peer == self._me:  # another process uses this node's key
            return
        if seconds := self.scores.penalize(report.peer, report.fault, self._now):
            self._actions.append(Disconnect(report.peer, seconds))
            self._leave_if_alone()

    def _apply_backpressure(self, peers: Collection[PeerId]) -> None:
        """Stop reading a peer while too many of its messages wait for later slots."""
        for peer in sorted(peers):
            congested = self.protocol.congested(peer)
            if congested != (peer in self._paused):
                self._paused ^= {peer}
                self._actions.append(PauseReading(peer, congested))

    def _leave_if_alone(self) -> None:
        """Leave once every peer is done or banned: until then one may need this node's last vectors."""
        gone = {self._me, *self._done_peers, *self.scores.all_banned(self._now)}
        if self.done and len(gone) == self.protocol.party.committee.n:
            self._actions.append(Leave())


def _here(vector: WireVector | Vector | None) -> WireVector | Vector:
    assert vector is not None, "the protocol uses only vectors that are here"
    return vector


def create_core(
    genesis: Genesis,
    start: CoreStart,
    signer: Signer,
    verify: Verify,
    vectors: VectorStore,
    partials: PartialTransfers[Any],
    scores: PeerScores,
    sign_batch: Callable[[list[SigningRequest]], None] | None,
    tamper: Callable[[StepProtocol, VectorStore, Genesis], EventHandler] | None = None,
) -> NodeCore:
    """The core of a member of this network.

    Args:
        genesis: the network.
        start: where the node begins.
        signer, verify: sign as the node, and check any member's signature.
        vectors, partials, scores, sign_batch: as in `NodeCore`.
        tamper: makes a Byzantine node of it; None leaves it honest.
    """
    recipe, steps = genesis.resolved_recipe, genesis.training.steps
    context = Context(start.member, genesis.committee, genesis.network, recipe.dtype, start.length, signer, verify)
    age = None
    if start.model_step is not None and tamper is None:
        age = ModelAge(recipe.slices, start.model_step, start.proposed, start.model_step == 0 < genesis.first_step)
    rounds = None
    if start.rounds is not None:
        rounds = Rounds(context, start.rounds.plan, start.rounds.position, start.rounds.kept, partials.offset)
        rounds.attendance.convicted.update(start.proofs)
    if rounds is not None and recipe.consensus is not None:
        protocol: StepProtocol = StepsInRounds(rounds, recipe, start.proofs)
    else:
        protocol = StepProtocol(
            context, recipe, steps, start.retained, start.first_step, start.proposed, start.proofs, age
        )
    handler = tamper(protocol, vectors, genesis) if tamper else None
    changes = None
    if can_change(genesis):
        changes = Reconfiguration(
            context, steps, lambda: protocol.present_step, partial(applies, genesis), start.changes
        )
    return NodeCore(
        protocol,
        vectors,
        partials,
        scores,
        start.grace_s,
        sign_batch,
        handler,
        changes=changes,
        rounds=rounds,
        succession=partial(succession, genesis),
    )
