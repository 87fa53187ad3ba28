"""Makes all decisions of a node: it takes events and returns actions, and uses no clock, socket, disk, thread or torch.

`NodeCore` is called *the node's core*. It is one part of the larger *trusted core* that `SECURITY.md` lists.

The node's core handles faults, bans, changes of the network and the end of the node's run. Its `Engine` decides how the
members train. A *shell* performs the actions. `NodeRuntime` is the shell of a real node, with asyncio, links and disks.
The simulator is a shell that performs the same actions in virtual time. So the simulator checks the code that users
run.

A shell repeats these steps:

1. It collects all pending events, and calls `handle` once.
2. It makes durable everything that the node has signed.
3. It performs the actions in their order.
4. It calls `admit` again for each vector whose transfer had to wait.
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
    Disconnect,
    Disconnected,
    Event,
    GraceOver,
    Leave,
    OwnerApproves,
    PeersGone,
    ResultReady,
    SendTransfer,
    SetTimer,
    TimerExpired,
    TransferMessage,
)
from p2pnode.node.finished_peers import FinishedPeers
from p2pnode.protocols.ballots import BallotTimer, StartTimer
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.reconfiguration import ChangeEffect, Decided, Reconfiguration
from p2pnode.protocols.steps.effects import Connected, Ends, Received, Started
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission


class NodeCore:
    """The state machine that makes every decision of one node: it turns events into actions, without any I/O.

    It leaves the training protocol to its engine. It handles the peers' faults and bans, the votes on changes of the
    network, and the node's departure after its last step.

    Args:
        party: the member that this node acts as, with its signer and the network's committee.
        engine: the engine that runs this node's part in the training protocol.
        partials: the interrupted transfers, that is, the vectors of which only the beginning has arrived.
        scores: the record of the peers' faults and bans.
        grace_s: the longest time, in seconds, that the node stays after its last step for peers that still need it.
        changes: the protocol in which this node votes on changes of the network, or None if the network cannot change.

    Attributes:
        connected: the peers to which the node has a link.
        done: True once the final model is evaluated and saved, or the user has stopped the node early.
        done_peers: the peers that have said so of themselves.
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
        self._grace_s = grace_s
        self._end = None if changes is None else Ends(changes.steps, decided=True)
        self.done_peers: set[PeerId] = set()
        self._finished_peers = FinishedPeers(engine, grace_s)
        self._actions: list[Action] = []
        self._now = 0.0

    @property
    def phase(self) -> str:
        """Returns the node's current activity for the status page: the engine's phase, or "finished" at the end."""
        return "finished" if self.done and self.engine.finished else self.engine.phase

    def admit(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        """Decides whether the node receives, postpones, discards or refuses a vector that a peer is about to send.

        The caller asks before it allocates memory for the vector's `nbytes` bytes. The engine makes the decision.
        """
        return self.engine.admit(peer, slot, digest, nbytes)

    def is_allowed(self, peer: PeerId, now: float) -> bool:
        """Returns whether a link to this peer may be opened, which is so unless the peer is banned."""
        return not self.scores.banned(peer, now)

    def handle(self, events: Sequence[Event], now: float) -> list[Action]:
        """Processes a batch of events, and returns the actions that the caller must perform, in their order.

        Args:
            events: everything that has happened since the last call.
            now: the present time in seconds, on a clock that never goes back.
        """
        self._actions, self._now = [], now
        for event in self.engine.arrange(events):
            # The vote on a change resumes before the engine starts. The node may have promised before a restart to stop
            # at some step, and the engine must know that step before it goes on.
            if isinstance(event, Started) and self.changes is not None:
                self._change(self.changes.start())
            self._tell_engine(event)
            self._take(event)
        if self.done_peers and not self.done and (news := self._finished_peers.news(self.done_peers)):
            self._tell_engine(news)
        self._emit(self.engine.proceed(now))
        if not self.done:
            self._actions += self._finished_peers.watch(self.done_peers, self.connected, now)
        return self._actions

    def _tell_engine(self, event: Event) -> None:
        self._emit(self.engine.take(event, self._now))

    def _emit(self, actions: Iterable[Action]) -> None:
        """Queues actions for the caller of `handle`. A report of a fault also raises the faulty peer's score."""
        for action in actions:
            if isinstance(action, ReportFault):
                self._report(action)
            else:
                self._actions.append(action)

    def _take(self, event: Event) -> None:
        """Handles the part of an event that all recipes share: links, votes on changes, and the end of the run."""
        match event:
            case Received():
                pass  # Most events are the engine's messages, and need not try all other patterns.
            case Connected(peer):
                self.connected.add(peer)
                # A peer that was stopped early may resume its training. A peer that is still done says so again on the
                # new link.
                self.done_peers.discard(peer)
                if self.done:
                    # The peer may have missed the first notice, and would then stay for this node in vain.
                    self._actions.append(SendTransfer(peer, Done()))
                if self.changes is not None:
                    self._change(self.changes.retransmit(peer))
            case Disconnected(peer, malformed):
                self.connected.discard(peer)
                if malformed:
                    self._report(ReportFault(peer, Fault.MALFORMED))
            case ResultReady():
                self.done = True
                # The timer bounds the stay, because a crashed or Byzantine peer may never say that it is done.
                self._actions += [SendTransfer(None, Done()), SetTimer(GraceOver(), self._grace_s)]
                self._leave_if_alone()
            case TransferMessage(peer, Done()):
                self.done_peers.add(peer)
                self._leave_if_alone()
            case TimerExpired(GraceOver()):
                self._actions.append(Leave())
            case TimerExpired(PeersGone() as timer) if not self.done:
                self._actions += self._finished_peers.expire(timer, self.done_peers, self.connected)
            case ChangeReceived(sender, message):
                if self.changes is not None:
                    self._change(self.changes.handle(sender, message))
                else:
                    # No honest member votes on a change in a network that cannot change.
                    self._report(ReportFault(sender, Fault.OUT_OF_TURN))
            case OwnerApproves(document) if self.changes is not None:
                self._change(self.changes.approve(document))
            case TimerExpired(BallotTimer() as timer) if self.changes is not None:
                self._change(self.changes.expired(timer))

    def _change(self, effects: list[ChangeEffect]) -> None:
        """Queues the effects of the vote on a change of the network, and informs the engine of the vote's consequences.

        The engine receives a decided change, and each new step before which the network ends or may end.
        """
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
        """Reports a peer's fault, raises the peer's score, and disconnects the peer if that causes a ban."""
        self._actions.append(report)
        # A fault of this member means that another process uses its key. The node reports that, but does not ban
        # itself.
        if report.peer == self.party.me:
            return
        if seconds := self.scores.penalize(report.peer, report.fault, self._now):
            self._actions.append(Disconnect(report.peer, seconds))
            self._leave_if_alone()

    def _leave_if_alone(self) -> None:
        """Queues the action `Leave` if this node is done, and every peer is done or banned.

        Until then the node stays, because a peer may still need the node's last vectors.
        """
        gone = {self.party.me, *self.done_peers, *self.scores.all_banned(self._now)}
        if self.done and len(gone) == self.party.committee.n:
            self._actions.append(Leave())
