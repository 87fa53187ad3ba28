"""Ends the run of a node that lags while its peers finish. Pure.

Finished peers stay for their grace time only. So the node first tries to reach them in time, and gives up once they
have left. Both need the word of more peers than may be Byzantine. The node assumes that their grace time is its own.
"""

from collections.abc import Set as AbstractSet

from p2pnode.node.engine import Engine
from p2pnode.node.events import Action, GiveUp, PeersFinished, PeersGone, SetTimer
from p2pnode.protocols.header import PeerId, Slot

HURRY_MIN_S = 5.0
"""The node goes on with its steps for half the grace time, and at least so long."""

GONE_MIN_S = 60.0
"""Peers count as gone after the grace time without a link, and at least after this time."""

WAITS_MAX = 10
"""A finished peer that stays may still be sending, or may be Byzantine. The node waits so many times as long for it."""


class FinishedPeers:
    """Watches the peers that are done, while the node is not. Its methods take the peers that are `done`."""

    def __init__(self, engine: Engine, grace_s: float) -> None:
        self._engine = engine
        self._hurry_s = max(HURRY_MIN_S, grace_s / 2)
        self._gone_s = max(GONE_MIN_S, grace_s)
        self._announced = False
        self._timer: PeersGone | None = None
        self._position: Slot | None = None
        self._waits = 0

    def news(self, done: AbstractSet[PeerId]) -> PeersFinished | None:
        """The event for the engine, once, when an honest peer must have finished."""
        if self._announced or not self._engine.has_finisher(done):
            return None
        self._announced = True
        return PeersFinished(self._hurry_s)

    def watch(self, done: AbstractSet[PeerId], connected: AbstractSet[PeerId], now: float) -> list[Action]:
        """Wait while too many finished peers are away. Call it after each batch of events."""
        if not self._engine.has_finisher(done - connected):
            self._timer, self._waits = None, 0
        elif self._timer is None:
            self._timer, self._position = PeersGone(now), self._engine.position
            return [SetTimer(self._timer, self._gone_s)]
        return []

    def expire(self, timer: PeersGone, done: AbstractSet[PeerId], connected: AbstractSet[PeerId]) -> list[Action]:
        """Give up, unless the node has made progress or peers have returned."""
        if timer != self._timer:
            return []
        engine, gone = self._engine, done - connected
        stuck = engine.position == self._position and engine.phase == "waiting" and engine.has_finisher(gone)
        self._timer, self._waits = None, self._waits + 1 if stuck else 0
        if self._waits < (WAITS_MAX if done & connected else 1):
            return []
        return [GiveUp(tuple(sorted(gone)))]
