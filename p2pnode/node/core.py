"""Decides everything that a node does: events in, actions out. No clock, socket, disk, thread or torch.

The core handles faults, bans, changes of the network and the node's end. Its `Engine` decides how the members train.
`NodeRuntime` performs the actions with asyncio, real links and disks; the simulator performs the same actions at
virtual time. So what the simulator checks is what users run.

A shell takes all events that are there, calls `handle` once, makes durable what was signed, and then performs the
actions in order. After that it offers the vectors that wait on the wire to `admit` again.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from p2pnode.network.codec import Done
from p2pnode.network.peer_scores import PeerScores
from p2pnode.node.engine import Engine
from p2pnode.node.events import (
    Action,
    ChangeDecided,
    ChangeReceived,
    Connected,
    Disconnect,
    Disconnected,
    Ends,
    Event,
    GraceOver,
    Leave,
    OwnerApproves,
    PeersGone,
    ResultReady,
    SendTransfer,
    SetTimer,
    Started,
    TimerExpired,
    TransferMessage,
)
from p2pnode.node.finished_peers import FinishedPeers
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.reconfiguration import BallotTimer, ChangeEffect, Decided, Reconfiguration, StartTimer
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission


class NodeCore:
    """Every decision of one node.

    Args:
        party: the member it acts as.
        engine: the node's part in the training.
        partials: the vectors of which only the beginning is here.
        scores: the peers' faults and bans.
        grace_s: seconds that the node stays after its last step, for peers that still need it.
        changes: the node's part in changing the network; None if it cannot change.
    """

    def __init__(
        self,
        party: Context,
        engine: Engine,
        partials: PartialTransfers[Any],
        scores: PeerScores,
        grace_s: float,
        changes: Reconfiguration | None = None,
    ) -> None:
        self.party = party
        self.engine = engine
        self.partials = partials
        self.scores = scores
        self.changes = changes
        self.connected: set[PeerId] = set()
        self.done = False
        """Whether the final model is evaluated."""
        self._grace_s = grace_s
        self._end = None if changes is None else Ends(changes.steps, decided=True)
        self._done_peers: set[PeerId] = set()
        self._finished_peers = FinishedPeers(engine, grace_s)
        self._actions: list[Action] = []
        self._now = 0.0

    @property
    def phase(self) -> str:
        """The node's current activity, for the status page."""
        return "finished" if self.done and self.engine.finished else self.engine.phase

    def admit(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        """Whether to take a vector that a peer is about to send, before any memory is taken for it."""
        return self.engine.admit(peer, slot, digest, nbytes)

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
        for event in self.engine.arrange(events):
            if isinstance(event, Started) and self.changes is not None:  # the engine must know where the network ends
                self._change(self.changes.start())
            self._tell_engine(event)
            self._take(event)
        if self._done_peers and not self.done and (news := self._finished_peers.news(self._done_peers)):
            self._tell_engine(news)
        self._emit(self.engine.proceed(now))
        if not self.done:
            self._actions += self._finished_peers.watch(self._done_peers, self.connected, now)
        return self._actions

    def _tell_engine(self, event: Event) -> None:
        self._emit(self.engine.take(event, self._now))

    def _emit(self, actions: Iterable[Action]) -> None:
        for action in actions:
            if isinstance(action, ReportFault):
                self._report(action)
            else:
                self._actions.append(action)

    def _take(self, event: Event) -> None:
        match event:
            case Connected(peer):
                self.connected.add(peer)
                self._done_peers.discard(peer)  # it may resume after an early stop; else it repeats that it is done
                if self.done:
                    self._actions.append(SendTransfer(peer, Done()))
                if self.changes is not None:
                    self._change(self.changes.retransmit(peer))
            case Disconnected(peer, malformed):
                self.connected.discard(peer)
                if malformed:
                    self._report(ReportFault(peer, Fault.MALFORMED))
            case ResultReady():
                self.done = True
                self._actions += [SendTransfer(None, Done()), SetTimer(GraceOver(), self._grace_s)]
                self._leave_if_alone()
            case TransferMessage(peer, Done()):
                self._done_peers.add(peer)
                self._leave_if_alone()
            case TimerExpired(GraceOver()):
                self._actions.append(Leave())
            case TimerExpired(PeersGone() as timer) if not self.done:
                self._actions += self._finished_peers.expire(timer, self._done_peers, self.connected)
            case ChangeReceived(sender, message):
                if self.changes is not None:
                    self._change(self.changes.handle(sender, message))
                else:
                    self._report(ReportFault(sender, Fault.OUT_OF_TURN))
            case OwnerApproves(document) if self.changes is not None:
                self._change(self.changes.approve(document))
            case TimerExpired(BallotTimer() as timer) if self.changes is not None:
                self._change(self.changes.expired(timer))

    def _change(self, effects: list[ChangeEffect]) -> None:
        """Perform what the change of the network takes, and tell the engine where the network may end."""
        assert self.changes is not None
        for effect in effects:
            if isinstance(effect, Decided):
                self._tell_engine(ChangeDecided(effect.decision.change))
            self._emit([SetTimer(effect.timer, effect.seconds) if isinstance(effect, StartTimer) else effect])
        end = Ends(self.changes.end, decided=not self.changes.waits)
        if end != self._end:
            self._end = end
            self._tell_engine(end)

    def _report(self, report: ReportFault) -> None:
        """Record a fault, and ban the peer if its score reaches the limit."""
        self._actions.append(report)
        if report.peer == self.party.me:  # another process uses this node's key
            return
        if seconds := self.scores.penalize(report.peer, report.fault, self._now):
            self._actions.append(Disconnect(report.peer, seconds))
            self._leave_if_alone()

    def _leave_if_alone(self) -> None:
        """Leave once every peer is done or banned: until then one may need this node's last vectors."""
        gone = {self.party.me, *self._done_peers, *self.scores.all_banned(self._now)}
        if self.done and len(gone) == self.party.committee.n:
            self._actions.append(Leave())
