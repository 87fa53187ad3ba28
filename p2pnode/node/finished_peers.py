"""Decides what a lagging node does when its peers have finished: it first hurries to the end, and later gives up.

A finished peer stays only for its shutdown grace time. So the node first tries to reach the end within that time, and
gives up once the peers have left. Each of the two decisions needs more finished peers than may be Byzantine, so that
Byzantine members alone cannot cause it. The node assumes that its peers have the same grace time as itself.

The module does no I/O, and reads no clock.
"""

from collections.abc import Set as AbstractSet

from p2pnode.node.engine import Engine
from p2pnode.node.events import Action, GiveUp, PeersFinished, PeersGone, SetTimer
from p2pnode.protocols.header import PeerId, Slot

HURRY_MIN_S = 5.0
"""The shortest time, in seconds, for which a lagging node continues normally after an honest peer has finished.

The node continues for half the shutdown grace time if that is longer. Then it may skip to the end.
"""

GONE_MIN_S = 60.0
"""The shortest time, in seconds, for which finished peers must be disconnected before they count as gone.

The shutdown grace time applies instead if it is longer.
"""

WAITS_MAX = 10
"""The factor by which a stuck node waits longer before it gives up, if a finished peer is still connected.

That peer may still be sending what the node needs. But it may also be Byzantine, so the wait must end.
"""


class FinishedPeers:
    """Watches the peers that have finished while this node has not, and decides when the node hurries or gives up.

    In all methods, `done` holds the peers that have sent the message `Done`, and `connected` the peers that have a
    link.

    Args:
        engine: the node's engine, which reports the progress of the node and of its peers.
        grace_s: the seconds for which a finished node stays for its peers.
    """

    def __init__(self, engine: Engine, grace_s: float) -> None:
        self._engine = engine
        self._hurry_s = max(HURRY_MIN_S, grace_s / 2)
        self._gone_s = max(GONE_MIN_S, grace_s)
        self._announced = False
        self._timer: PeersGone | None = None
        self._position: Slot | None = None
        self._waits = 0

    def news(self, done: AbstractSet[PeerId]) -> PeersFinished | None:
        """Returns the event `PeersFinished` the first time that an honest peer among `done` must have finished.

        All other calls return None. The caller passes the event to the engine.
        """
        if self._announced or not self._engine.has_finisher(done):
            return None
        self._announced = True
        return PeersFinished(self._hurry_s)

    def watch(self, done: AbstractSet[PeerId], connected: AbstractSet[PeerId], now: float) -> list[Action]:
        """Starts the timer for giving up if an honest peer must have finished and is disconnected.

        Otherwise it cancels a running wait. It returns the action that sets the timer, or an empty list if no new timer
        is needed. Call it after each batch of events.
        """
        if not (done and self._engine.has_finisher(done - connected)):
            self._timer, self._waits = None, 0
        elif self._timer is None:
            self._timer, self._position = PeersGone(now), self._engine.position
            return [SetTimer(self._timer, self._gone_s)]
        return []

    def expire(self, timer: PeersGone, done: AbstractSet[PeerId], connected: AbstractSet[PeerId]) -> list[Action]:
        """Handles the end of a wait for finished peers that have left, and returns `GiveUp` if the node cannot finish.

        It returns an empty list if the timer is outdated, the node has made progress or is busy, or enough peers have
        returned. While any finished peer is connected, the node gives up only after `WAITS_MAX` such waits in a row.
        """
        # A timer cannot be cancelled, so that of a wait which has ended meanwhile still expires, and is ignored.
        if timer != self._timer:
            return []
        engine, gone = self._engine, done - connected
        stuck = engine.position == self._position and engine.phase == "waiting" and engine.has_finisher(gone)
        self._timer, self._waits = None, self._waits + 1 if stuck else 0
        if self._waits < (WAITS_MAX if done & connected else 1):
            return []
        return [GiveUp(tuple(sorted(gone)))]
