"""Measures how much later than its peers a node gets the members' vectors. The caller passes the time.

A broadcast confirms a vector once a quorum has it. A node on a slow link then still lacks the bytes. Its peers thus go
on earlier, and it needs that much more grace, or it would always drop the last vector.
"""

from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.protocols.header import Digest, Header, PeerId
from p2pnode.protocols.steps.progress import Progress

_KEPT_STEPS = 32
"""A lag counts for so many steps. Not each step shows it, because batches of echoes delay the confirmations too."""


class DownloadLag:
    """Keeps, for each member, the latest vector that was confirmed before its bytes were here."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._lacking: dict[PeerId, tuple[Header, float]] = {}
        self._lags: dict[PeerId, tuple[int, float]] = {}
        """The step and the seconds of each member's longest recent lag."""

    def confirmed(self, header: Header, now: float) -> None:
        self._lacking[header.origin] = header, now

    def received(self, digest: Digest, now: float) -> None:
        for origin, (header, since) in [*self._lacking.items()]:
            if header.digest == digest:
                if now - since >= self._lag_of(origin):
                    self._lags[origin] = header.slot.step, now - since
                del self._lacking[origin]

    @property
    def seconds(self) -> float:
        """Returns the lag that f+1 members have lately had, so attackers cannot stretch it."""
        step = self._progress.position.step
        lags = sorted(map(self._lag_of, self._lags), reverse=True)
        rank = one_honest_quorum(self._progress.exchanging(step).f)
        return lags[rank - 1] if len(lags) >= rank else 0.0

    def _lag_of(self, member: PeerId) -> float:
        step, seconds = self._lags.get(member, (0, 0.0))
        return seconds if self._progress.position.step <= step + _KEPT_STEPS else 0.0
