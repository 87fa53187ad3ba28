"""Implements the `Engine` of the asynchronous recipes, which connects the protocol of steps to a node's core.

The protocol, `StepProtocol`, knows vectors only by their digests, and has no timers. The engine adds both: it finds the
vectors in the node's store, has `Delivery` move them, and sets the timers of echoes, patience and stragglers. It does
no I/O, and reads no clock.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, Protocol

from p2pnode.arrays.vectors import Vector, WireVector
from p2pnode.config.identity.batch_signatures import BATCH_MIN, enabled_for
from p2pnode.network.codec import Entered
from p2pnode.node.delays import Straggler
from p2pnode.node.engine import Phase, Waiting
from p2pnode.node.events import (
    Action,
    ChangeDecided,
    CheckStragglers,
    Compute,
    Disconnected,
    Event,
    FlushEchoes,
    Job,
    Log,
    PatienceOver,
    PauseReading,
    PeersFinished,
    PrefetchGradient,
    SendTransfer,
    SetTimer,
    Timer,
    TimerExpired,
    TransferMessage,
    VectorStored,
)
from p2pnode.node.steps.delivery import Delivery
from p2pnode.node.steps.stragglers import StragglerDetector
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
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, PeerId, SignBatch, Slot
from p2pnode.protocols.rounds.effects import RoundReceived
from p2pnode.protocols.rounds.timing.loading import QUIET_S, why_waiting
from p2pnode.protocols.steps.echo_batching import EchoBatcher
from p2pnode.protocols.steps.effects import (
    Aggregated,
    ApplyGradient,
    CatchUp,
    CommitModel,
    ComputeGradient,
    Connected,
    Ends,
    GradientReady,
    ModelReady,
    NodeEffect,
    PruneVectors,
    Received,
    SkipToEnd,
    Stalled,
    Started,
    StepEvent,
    UpdateReady,
    VectorInvalid,
    VectorReceived,
)
from p2pnode.protocols.steps.patience import Patience
from p2pnode.protocols.steps.sequence import StepProtocol
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission, VectorStore

STRAGGLERS_EVERY_S = 0.2
"""The seconds between two checks for stragglers. The node thus asks others for a late vector within a second."""

STALLED_LOOKS = 25
"""The number of checks for stragglers, 5 s in all, for which a node must lack a quorum before it may skip its step."""


class EventHandler(Protocol):
    """The receiver of the protocol's events: a `StepProtocol`, or a Byzantine node's wrapper around one."""

    def handle(self, event: StepEvent) -> list[NodeEffect]: ...


class StepEngine:
    """Runs one node's `StepProtocol`, and turns its effects into the actions that the runtime performs.

    Args:
        protocol: The node's part in the steps.
        vectors: The store into which the runtime puts each vector that arrives, or that the node computes.
        partials: The vectors of which only the beginning has arrived.
        banned: Returns the peers that are banned at a given time.
        sign_batch: Signs several echoes at once, so that the protocol finds them signed. With None, the node signs each
            echo by itself, and holds none back.
        handler: Takes the protocol's events in its place. Only a Byzantine node has one.
        stragglers_every_s: The seconds between two checks for stragglers.
        start_wait_s: The longest wait, in seconds, for members that have not started.
    """

    def __init__(
        self,
        protocol: StepProtocol,
        vectors: VectorStore,
        partials: PartialTransfers[Any],
        banned: Callable[[float], Collection[PeerId]],
        sign_batch: SignBatch | None = None,
        handler: EventHandler | None = None,
        stragglers_every_s: float = STRAGGLERS_EVERY_S,
        start_wait_s: float = 0.0,
    ) -> None:
        self.protocol = protocol
        self.vectors = vectors
        self.handler: EventHandler = handler or protocol
        self._patience = Patience(protocol, start_wait_s)
        self.stragglers = StragglerDetector(protocol, vectors, STALLED_LOOKS * stragglers_every_s, self._patience)
        self._plan = protocol.plan
        self._progress = protocol.progress
        self._banned = banned
        self._delivery = Delivery(protocol.progress, vectors, partials, self.stragglers.deadline)
        committee = protocol.party.committee
        self._batcher = EchoBatcher(protocol.plan if sign_batch and enabled_for(committee.n) else None, committee)
        self._start_wait_s = start_wait_s
        self._warned_of_start = False
        self._postponed_in_step = -1
        self._change_decided = False
        self._peers_finished = False
        self._sign_batch = sign_batch
        self._stragglers_every_s = stragglers_every_s
        self._connected: set[PeerId] = set()
        self._paused: set[PeerId] = set()
        self._senders: set[PeerId] = set()
        """The peers that have sent a message in the present batch of events."""
        self._arrived: list[Digest] = []
        """The vectors that have arrived in that batch, also if their echoes are held back."""
        self._actions: list[Action] = []
        self._follow_ups: list[Event] = []
        self._now = self._started_at = 0.0
        vectors.set_window(protocol.position, Slot(self._progress.oldest_retained_step), self._progress.lookahead_slot)

    def arrange(self, events: Sequence[Event]) -> Iterator[Event]:
        """Yields a batch's events, but holds vectors back until their echoes can be signed together.

        If the protocol asks for a vector that the store already has, an event for that vector follows in this batch.
        """
        self._follow_ups = [ready for event in events for ready in self._release_echoes(event)]
        while batch := self._follow_ups or (self._delivery.may_offer and self._pull()):
            self._follow_ups = []
            self._sign_echoes(batch)
            yield from batch

    def take(self, event: Event, now: float) -> list[Action]:
        self._now = now
        self._take(event)
        return self._take_actions()

    def proceed(self, now: float) -> list[Action]:
        while self._arrived:
            self._patience.downloads.received(self._arrived.pop(), now)
        if (aggregate := self._patience.release()) is not None:
            self._compute(aggregate)
        self._time_wait(now)
        self.stragglers.note(now)
        if self.protocol.deferred or self._paused:
            self._apply_backpressure(self._senders)
        self._senders.clear()
        for peer, want in self._delivery.transfers.retry_skipped():
            self._actions.append(SendTransfer(peer, want))
        return self._take_actions()

    def admit(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        return self._delivery.admit(peer, slot, digest, nbytes)

    @property
    def change_count(self) -> int:
        return self.vectors.change_count

    @property
    def position(self) -> Slot:
        return self.protocol.position

    @property
    def present_step(self) -> int:
        return self.protocol.position.step

    @property
    def lag(self) -> int:
        return self._progress.lag

    @property
    def phase(self) -> Phase:
        if self.protocol.finished:
            return "evaluating"
        if self.protocol.training and self.protocol.resync.awaited_slot is None:
            return "training"
        return "waiting" if self.protocol.missing_peers or self._patience.awaited else "aggregating"

    @property
    def finished(self) -> bool:
        return self.protocol.finished

    @property
    def waiting(self) -> Waiting | None:
        protocol, slot = self.protocol, self.protocol.position
        if not (missing := protocol.missing_peers or self._patience.awaited):
            return None
        needed = self._plan.exchanges[slot.exchange].quorum(self._progress.exchanging(slot.step))
        parts = {peer: self._missing_part(peer, slot) for peer in missing}
        received = len(protocol.agreements.received_from(slot))
        return Waiting(received, needed, self.stragglers.deadline(slot), parts, self._patience.begins_at)

    def late(self, now: float) -> Sequence[Straggler]:
        return self.stragglers.late((), now)

    def received_from(self, slot: Slot) -> Collection[PeerId]:
        return self.protocol.agreements.received_from(slot)

    def has_finisher(self, done: Collection[PeerId]) -> bool:
        return self._progress.has_finisher(done)

    @property
    def may_leave(self) -> bool:
        return True

    @property
    def held(self) -> None:
        return None

    def _missing_part(self, peer: PeerId, slot: Slot) -> str:
        """Returns the status page's word for what a peer's proposal lacks: its bytes, certificate or header."""
        if self.vectors.awaited(peer, slot) is not None:
            return "bytes"
        return "confirmation" if self.vectors.announced(peer, slot) else "announcement"

    def _take_actions(self) -> list[Action]:
        actions, self._actions = self._actions, []
        return actions

    # These methods turn the node's events into those of the protocol.

    def _release_echoes(self, event: Event) -> Sequence[Event]:
        """Returns the vectors that this event releases from the batcher, or the event itself if it is unrelated."""
        match event:
            case VectorStored(digest, finite):
                self._delivery.note_stored(event)
                return self._vector_here(digest) if finite else (event,)
            case TimerExpired(FlushEchoes(slot)):
                return [VectorReceived(digest) for digest in self._batcher.flush(slot)]
            case _:
                return (event,)

    def _pull(self) -> list[Event]:
        """Requests what the node lacks of its peers' offers, and returns the events of those that it has by now."""
        found, requests = self._delivery.pull()
        self._actions += requests
        return [ready for digest in found for ready in self._vector_here(digest)]

    def _vector_here(self, digest: Digest) -> list[VectorReceived]:
        """Gives a vector to the batcher, sets the timer of each new batch, and returns the vectors that may pass."""
        self._arrived.append(digest)
        ready, held = self._batcher.vector_received(digest)
        for slot in held:
            self._actions.append(SetTimer(FlushEchoes(slot), self.stragglers.deadline(slot)))
        return [VectorReceived(one) for one in ready]

    def _sign_echoes(self, events: Iterable[Event]) -> None:
        """Signs in advance, with one signature, the echoes that the protocol will send for these events."""
        if self._sign_batch is None:
            return
        received = [event.digest for event in events if isinstance(event, VectorReceived)]
        requests = [request for digest in received for request in self.protocol.agreements.pending_signatures(digest)]
        if len(requests) >= BATCH_MIN:
            self._sign_batch(requests)

    def _take(self, event: Event) -> None:
        match event:
            case VectorReceived(digest) if not self.vectors.has(digest):
                pass  # A jump in this batch has pruned the vector. It comes again if another step needs it.
            case Received(sender):
                self._senders.add(sender)
                self._run_protocol(event)
            case VectorReceived() | VectorInvalid() | Aggregated() | ModelReady() | GradientReady() | Ends():
                self._run_protocol(event)
            case TransferMessage(sender, Entered(step)):
                self._progress.note_entry(sender, Slot(step))
            case TimerExpired(CheckStragglers() | PatienceOver() | SkipToEnd() as timer):
                self._expire(timer)
            case VectorStored(digest, finite=False):
                self._run_protocol(VectorInvalid(digest))
            case Disconnected(peer):
                self._actions += self._delivery.take(event)
                self._connected.discard(peer)
                self._patience.lost(peer)
            case Connected(peer):
                self._connected.add(peer)
                self._patience.connected(peer)
                self._paused.discard(peer)
                self._actions += self._delivery.take(event)
                self._run_protocol(event)
                self._apply_backpressure((peer,))
            case ChangeDecided():
                self._change_decided = True
            case PeersFinished(seconds):
                self._peers_finished = True
                if self._before_last_pass:
                    self._actions.append(SetTimer(SkipToEnd(), seconds))
            case Started():
                self._started_at = self._now
                self._run_protocol(event)
                self._actions.append(SetTimer(CheckStragglers(), self._stragglers_every_s))
            case UpdateReady(step, digest, ran_ahead):
                self._patience.pace.trained(self._started_at, self._now, ran_ahead=ran_ahead)
                self._prefetch(step, digest)
                self._run_protocol(event)
            case RoundReceived(sender):
                self._actions.append(ReportFault(sender, Fault.OUT_OF_TURN))
            case _:
                self._actions += self._delivery.take(event)

    def _expire(self, timer: Timer) -> None:
        match timer:
            case CheckStragglers():
                self._check_stragglers()
            case PatienceOver(slot):
                self._patience.expire(slot)
            case SkipToEnd():
                self._run_protocol(timer)

    @property
    def _before_last_pass(self) -> bool:
        return self.protocol.position.step < self._plan.last_pass

    def _check_stragglers(self) -> None:
        """Reports each new straggler, asks other peers for its vector, and acts if the node has long lacked a quorum.

        After a decided change the others may have left, and a removed member cannot follow them. So a long wait then
        ends the network for this node. If the peers have finished, the node skips to the last pass.
        """
        if self.protocol.finished:
            return
        self._warn_of_start()
        for late in self.stragglers.new_stragglers(self._banned(self._now), self._now):
            self._actions.append(late.report)
        for header, holders in self.stragglers.missing(self._connected):
            self._actions += self._delivery.request_later(header, holders)
        if self.stragglers.stalled(self._now):
            if self._change_decided:
                self._run_protocol(Ends(self.protocol.position.step, decided=True))
            elif self._peers_finished and self._before_last_pass:
                self._run_protocol(SkipToEnd())
            else:
                self._stalled()
        self._actions.append(SetTimer(CheckStragglers(), self._stragglers_every_s))

    def _warn_of_start(self) -> None:
        """Names the members that have not started, once the node has waited some seconds for them."""
        if (begins_at := self._patience.begins_at) is None or self._warned_of_start:
            return
        if (seconds := begins_at - self._now) <= self._start_wait_s - QUIET_S:
            self._warned_of_start = True
            fields = {"reason": why_waiting(self.protocol.party.committee, seconds)}
            self._actions += [Log("waits for start", fields, peer, warning=True) for peer in self._patience.not_started]

    def _stalled(self) -> None:
        """Sends `Stalled` to the protocol once the wait is long enough. Until then, it warns of a postponed skip."""
        step, target = self.protocol.position.step, self.protocol.skips.target
        seconds = self.stragglers.gives_up_in(self._connected, self._now)
        if not seconds:
            if self.protocol.resync.awaited_slot is not None:
                reason = "too few peers sent their model, so the node may propose an old one. Remedy: start the others"
                self._actions.append(Log("model may be stale", {"step": step, "reason": reason}, warning=True))
            self._run_protocol(Stalled())
        elif target > step and step != self._postponed_in_step:
            self._postponed_in_step = step
            fields = {"to_step": target, "seconds": round(seconds), "remedy": "start the members that are missing"}
            self._actions.append(Log("skip postponed", fields, warning=True))

    # These methods turn the protocol's effects into the node's actions.

    def _run_protocol(self, event: StepEvent) -> None:
        before, effects = self.present_step, self.handler.handle(event)
        if before < self.present_step < self._plan.steps:
            self._patience.pace.enter(self._now)
            if self._plan.announces_steps and self.handler is self.protocol:  # An attacker may want to stay silent.
                self._actions.append(SendTransfer(None, Entered(self.present_step)))
        for effect in effects:
            self._perform(effect)

    def _perform(self, effect: NodeEffect) -> None:
        match effect:
            case Send(to, message):
                if isinstance(message, Hello):
                    self._delivery.transfers.hello_sent(to)
                self._actions.append(effect)
            case SendAll() | ReportFault():
                self._actions.append(effect)
            case SendVector(header, to):
                self._actions += self._delivery.send(header, to)
            case AcceptVector(header):
                self._batcher.expect(header)
                self._delivery.accord.note(header)
                self._patience.downloads.announced(header, self._now)
                if self.vectors.expect(header):
                    self._follow_ups += self._vector_here(header.digest)
            case FetchVector(header, holders):
                if self.vectors.expect(header):
                    self._follow_ups.append(VectorReceived(header.digest))
                else:
                    self._patience.downloads.confirmed(header, self._now)
                    self._batcher.prioritize(header.digest)
                    self._actions += self._delivery.request_later(header, holders)
            case PruneVectors(before, own):
                self.vectors.set_window(before, own, self._progress.lookahead_slot, self.protocol.position)
                self._batcher.forget(own)
                self._actions += self._delivery.prune(own)
                self._apply_backpressure(self._connected)
            case CatchUp(step):
                self._actions.append(Log("left behind", {"step": step}, warning=True))
            case Aggregate() if self._patience.hold(effect, self._now):
                self._time_wait(self._now)
            case Deliver():
                raise AssertionError(f"the protocol keeps {effect} to itself")
            case _:
                self._compute(effect)

    def _time_wait(self, now: float) -> None:
        if (seconds := self._patience.next_timer(now)) is not None:
            self._actions.append(SetTimer(PatienceOver(self.position), seconds))

    def _compute(self, job: Job) -> None:
        """Queues a job together with its input vectors, because the store may drop them before the job begins."""
        vectors: tuple[WireVector | Vector, ...] = ()
        exact = False
        match job:
            case Aggregate(gathered, into):
                exact = into is not None and self._delivery.accord.is_expected(into)
                vectors = tuple(_here(self.vectors.get(digest)) for _, digest in gathered.values)
            case ApplyGradient() | ComputeGradient() | CommitModel():
                vectors = (_here(self.vectors.local_result(job.digest)),)
        self._actions.append(Compute(job, vectors, exact))

    def _prefetch(self, step: int, digest: Digest) -> None:
        """Asks for the next step's gradient at the model just proposed, if the network allows stale gradients."""
        if step == self.protocol.position.step and step + 1 < self._plan.prefetch_until:
            self._actions.append(Compute(PrefetchGradient(step + 1), (_here(self.vectors.get(digest)),)))

    def _apply_backpressure(self, peers: Collection[PeerId]) -> None:
        """Stops reading from each of these peers that has too many deferred messages, and resumes for the others."""
        for peer in sorted(peers):
            congested = self.protocol.deferred.congested(peer)
            if congested != (peer in self._paused):
                self._paused ^= {peer}
                self._actions.append(PauseReading(peer, congested))


def _here(vector: WireVector | Vector | None) -> WireVector | Vector:
    assert vector is not None, "the protocol uses only vectors that are here"
    return vector
