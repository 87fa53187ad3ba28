"""The `Engine` of the asynchronous recipes: it joins their protocol with its vectors, transfers and deadlines. Pure."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, Protocol

from p2pnode.arrays.vectors import Vector, WireVector
from p2pnode.config.identity.batch_signatures import BATCH_MIN
from p2pnode.config.recipe import Recipe
from p2pnode.network.codec import Have, Want
from p2pnode.node.delays import Straggler
from p2pnode.node.engine import Phase, Waiting
from p2pnode.node.events import (
    Action,
    Aggregated,
    ApplyGradient,
    CatchUp,
    ChangeDecided,
    CheckStragglers,
    CommitModel,
    Compute,
    ComputeGradient,
    Connected,
    Disconnected,
    Ends,
    Event,
    FlushEchoes,
    GradientReady,
    Job,
    Log,
    ModelReady,
    NodeEffect,
    PatienceOver,
    PauseReading,
    PeersFinished,
    PrefetchGradient,
    PruneVectors,
    Received,
    RequestVector,
    SendTransfer,
    SetTimer,
    SkipToEnd,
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
from p2pnode.node.steps.echo_batching import EchoBatcher
from p2pnode.node.steps.patience import Patience
from p2pnode.node.steps.step_protocol import StepProtocol
from p2pnode.node.steps.stragglers import StragglerDetector
from p2pnode.node.steps.transfers import VectorTransfers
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
from p2pnode.protocols.header import Digest, Header, PeerId, SignBatch, Slot
from p2pnode.protocols.rounds.effects import RoundReceived
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission, VectorStore

STRAGGLERS_EVERY_S = 0.2
"""How often the node looks for stragglers: it reports one, and asks others for its vector, within a second."""

STALLED_LOOKS = 25
"""A node that waited for a quorum during so many looks for stragglers, 5 s, may skip its step."""

_BACKOFF_MAX = 8
"""A node waits at most this many usual delays before it asks the next holder. A third of them may be Byzantine."""


class EventHandler(Protocol):
    """A `StepProtocol`, or one that a Byzantine node tampers with."""

    def handle(self, event: StepEvent) -> list[NodeEffect]: ...


class StepEngine:
    """One node's steps.

    Args:
        protocol: the node's part in the protocols.
        vectors: the vectors that are here. The shell puts into it what arrives and what it computes.
        partials: the vectors of which only the beginning is here.
        banned: the peers that are banned at a time.
        sign_batch: signs several echoes at once, so that the protocol finds them signed. None: the node signs each by
            itself, and holds none back.
        handler: takes the protocol's events in its place, in a Byzantine node.
        stragglers_every_s: seconds between two looks for stragglers.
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
    ) -> None:
        self.protocol = protocol
        self.vectors = vectors
        self.handler: EventHandler = handler or protocol
        self.stragglers = StragglerDetector(protocol, vectors, STALLED_LOOKS * stragglers_every_s)
        self._recipe: Recipe = protocol.recipe
        self._banned = banned
        self._transfers = VectorTransfers(vectors, partials)
        self._batcher = EchoBatcher(protocol.recipe if sign_batch else None, protocol.party.committee)
        self._patience = Patience(protocol)
        self._doubted_step = -1
        self._change_decided = False
        self._peers_finished = False
        self._sign_batch = sign_batch
        self._stragglers_every_s = stragglers_every_s
        self._connected: set[PeerId] = set()
        self._paused: set[PeerId] = set()
        self._senders: set[PeerId] = set()
        """Of the messages in this batch."""
        self._actions: list[Action] = []
        self._follow_ups: list[Event] = []
        self._now = 0.0
        vectors.set_window(protocol.position, Slot(protocol.oldest_retained_step), protocol.lookahead_slot)

    def arrange(self, events: Sequence[Event]) -> Iterator[Event]:
        """Hold vectors back until their echoes can be signed together, and add those that turn out to be here."""
        self._follow_ups = [ready for event in events for ready in self._release_echoes(event)]
        while self._follow_ups:
            batch, self._follow_ups = self._follow_ups, []
            self._sign_echoes(batch)
            yield from batch

    def take(self, event: Event, now: float) -> list[Action]:
        self._now = now
        self._take(event)
        return self._ready()

    def proceed(self, now: float) -> list[Action]:
        if (aggregate := self._patience.release()) is not None:
            self._compute(aggregate)
        self.stragglers.note(now)
        if self.protocol.defers or self._paused:
            self._apply_backpressure(self._senders)
        self._senders.clear()
        for peer, want in self._transfers.retry_skipped():
            self._actions.append(SendTransfer(peer, want))
        return self._ready()

    def admit(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        """A vector whose header is still on its way waits.

        So does a vector of a later slot, unless it blocks one that the node requested from this peer: then the node
        drops it.
        """
        admission = self.vectors.admit(peer, slot, digest, nbytes)
        if admission is not Admission.WAIT or slot <= self.protocol.lookahead_slot:
            return admission
        return Admission.DISCARD if self._transfers.should_skip(peer, digest) else Admission.WAIT

    @property
    def revision(self) -> int:
        return self.vectors.revision

    @property
    def position(self) -> Slot:
        return self.protocol.position

    @property
    def present_step(self) -> int:
        return self.protocol.present_step

    @property
    def lag(self) -> int:
        return self.protocol.lag

    @property
    def phase(self) -> Phase:
        if self.protocol.finished:
            return "evaluating"
        if self.protocol.training and self.protocol.resync_slot is None:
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
        needed = self._recipe.exchanges[slot.exchange].quorum(protocol.exchanging(slot.step))
        parts = {peer: self._missing_part(peer, slot) for peer in missing}
        return Waiting(len(protocol.received_from(slot)), needed, self.stragglers.deadline(slot), parts)

    def late(self, now: float) -> Sequence[Straggler]:
        return self.stragglers.late((), now)

    def received_from(self, slot: Slot) -> Collection[PeerId]:
        return self.protocol.received_from(slot)

    def has_finisher(self, done: Collection[PeerId]) -> bool:
        return self.protocol.has_finisher(done)

    @property
    def may_leave(self) -> bool:
        return True

    @property
    def held(self) -> None:
        return None

    def _missing_part(self, peer: PeerId, slot: Slot) -> str:
        """The missing part of a peer's vector: its header, its bytes, or the certificate."""
        if self.vectors.awaited(peer, slot) is not None:
            return "bytes"
        return "confirmation" if self.vectors.announced(peer, slot) else "announcement"

    def _ready(self) -> list[Action]:
        actions, self._actions = self._actions, []
        return actions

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
        match event:
            case VectorReceived(digest) if not self.vectors.has(digest):
                pass  # the node skipped steps in this batch, and pruned it; if another step needs it, it comes again
            case Received(sender):
                self._senders.add(sender)
                self._run_protocol(event)
            case VectorReceived() | VectorInvalid() | Aggregated() | ModelReady() | GradientReady() | Ends():
                self._run_protocol(event)
            case TransferMessage(sender, Want() | Have() as message):
                self._take_transfer(sender, message)
            case TimerExpired(timer):
                self._expire(timer)
            case VectorStored(digest):
                self._run_protocol(VectorInvalid(digest))
            case VectorIncomplete(sender, digest):
                self._request(sender, digest, offset=0)
            case Disconnected(peer):
                self._connected.discard(peer)
                self._patience.lost(peer)
            case Connected(peer):
                self._connected.add(peer)
                self._patience.connected(peer)
                self._paused.discard(peer)
                self._actions.append(SendTransfer(peer, self._transfers.connected(peer)))
                self._run_protocol(event)
                self._apply_backpressure((peer,))
            case ChangeDecided():
                self._change_decided = True
            case PeersFinished(seconds):
                self._peers_finished = True
                if self._before_last_pass:
                    self._actions.append(SetTimer(SkipToEnd(), seconds))
            case Started():
                self._run_protocol(event)
                self._actions.append(SetTimer(CheckStragglers(), self._stragglers_every_s))
            case UpdateReady(step, digest):
                self._prefetch(step, digest)
                self._run_protocol(event)
            case RoundReceived(sender):
                self._actions.append(ReportFault(sender, Fault.OUT_OF_TURN))

    def _take_transfer(self, peer: PeerId, message: Want | Have) -> None:
        match message:
            case Want(slot):
                self._actions += self._transfers.peer_wants(peer, message)
                if slot.step < self.protocol.oldest_retained_step:  # it may be gone, so the peer has to catch up
                    self._actions.append(Send(peer, Hello(self.protocol.oldest_retained_step)))
            case Have():
                self._actions += self._transfers.peer_has(peer, message)
                if self._transfers.pruned(peer):  # it would wait for them forever, so it has to catch up
                    self._actions.append(Send(peer, Hello(self.protocol.oldest_retained_step)))

    def _expire(self, timer: Timer) -> None:
        match timer:
            case RequestVector(header, holders, attempt):
                if self._request(holders[0], header.digest):
                    self._request_later(header, holders[1:], attempt + 1)
            case CheckStragglers():
                self._check_stragglers()
            case PatienceOver(slot):
                self._patience.expire(slot)
            case SkipToEnd():
                self._run_protocol(timer)

    @property
    def _before_last_pass(self) -> bool:
        return self.protocol.position.step < self._recipe.last_pass(self.protocol.steps)

    def _check_stragglers(self) -> None:
        """Report each straggler once, and ask other peers for its missing vector. After a long wait, skip steps.

        Where it is decided that the network ends soon, the others may have left, and a removed member cannot follow. So
        a long wait ends the network for this node.
        """
        if self.protocol.finished:
            return
        for late in self.stragglers.new_stragglers(self._banned(self._now), self._now):
            self._actions.append(late.report)
        for header, holders in self.stragglers.missing(self._connected):
            self._request_later(header, holders)
        if self.stragglers.stalled(self._now):
            if self._change_decided:
                self._run_protocol(Ends(self.protocol.position.step, decided=True))
            elif self._peers_finished and self._before_last_pass:
                self._run_protocol(SkipToEnd())
            else:
                self._stalled()
        self._actions.append(SetTimer(CheckStragglers(), self._stragglers_every_s))

    def _stalled(self) -> None:
        """Give up the wait when its time has come. Until then, report once a step that a claim is not followed."""
        step, target = self.protocol.position.step, self.protocol.skip_target
        seconds = self.stragglers.gives_up_in(self._connected, self._now)
        if not seconds:
            if self.protocol.resync_slot is not None:
                reason = "too few peers sent their model, so the node may propose an old one. Remedy: start the others"
                self._actions.append(Log("model may be stale", {"step": step, "reason": reason}, warning=True))
            self._run_protocol(Stalled())
        elif target > step != self._doubted_step:
            self._doubted_step = step
            fields = {"to_step": target, "seconds": round(seconds), "remedy": "start the members that are missing"}
            self._actions.append(Log("skip postponed", fields, warning=True))

    # Effects of the protocol.

    def _run_protocol(self, event: StepEvent) -> None:
        for effect in self.handler.handle(event):
            self._perform(effect)

    def _perform(self, effect: NodeEffect) -> None:
        match effect:
            case Send(to, message):
                if isinstance(message, Hello):
                    self._transfers.hello_sent(to)
                self._actions.append(effect)
            case SendAll() | ReportFault():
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
            case PruneVectors(before, own):
                self.vectors.set_window(before, own, self.protocol.lookahead_slot, self.protocol.position)
                self._batcher.forget(own)
                self._transfers.prune()
                self._apply_backpressure(self._connected)
            case CatchUp(step):
                self._actions.append(Log("left behind", {"step": step}, warning=True))
            case Aggregate(gathered) if self._patience.hold(effect):
                self._actions.append(SetTimer(PatienceOver(gathered.slot), self._recipe.patience_s))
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

    # Requests and back-pressure.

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

    def _apply_backpressure(self, peers: Collection[PeerId]) -> None:
        """Stop reading a peer while too many of its messages wait for later slots."""
        for peer in sorted(peers):
            congested = self.protocol.congested(peer)
            if congested != (peer in self._paused):
                self._paused ^= {peer}
                self._actions.append(PauseReading(peer, congested))


def _here(vector: WireVector | Vector | None) -> WireVector | Vector:
    assert vector is not None, "the protocol uses only vectors that are here"
    return vector
