"""Decides which members are worth a wait.

A member that is down costs one wait at most. One that runs, but keeps missing the waits, gets a *trial* of a few steps
in a row, at growing intervals. The trials fall on the same steps at all nodes, so that these wait together.
"""

from collections import Counter
from collections.abc import Iterable

from p2pnode.protocols.header import PeerId
from p2pnode.protocols.steps.progress import Progress

TRIAL_STEPS = 4
"""In so many steps, the waits bring a member back in time that keeps the pace, but has begun a step late."""

_DOUBLINGS_MAX = 4
"""The interval between two trials doubles with each one that the member fails, up to 64 steps."""


class Attendance:
    """One node's record of the members that have lost their links, or have missed its waits."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._absent: dict[PeerId, int] = {}
        """The members that may be down, with the step in which each was last seen."""
        self._misses = Counter[PeerId]()

    def is_awaited(self, peer: PeerId) -> bool:
        if self._absent.get(peer) == self._progress.latest_slots[peer].step:
            return False
        interval = TRIAL_STEPS << min(self._misses[peer] // TRIAL_STEPS, _DOUBLINGS_MAX)
        return self._progress.position.step % interval < TRIAL_STEPS

    def connected(self, peer: PeerId) -> None:
        """Makes the node wait for this peer again, which may have restarted on a faster machine."""
        self._absent.pop(peer, None)
        del self._misses[peer]

    def lost(self, peer: PeerId) -> None:
        """Stops waiting for this peer until it connects again, or enters another step."""
        self._absent[peer] = self._progress.latest_slots[peer].step

    def missed(self, peer: PeerId) -> None:
        self.lost(peer)
        self._misses[peer] += 1

    def counted(self, members: Iterable[PeerId]) -> None:
        for member in members:
            del self._misses[member]
