"""Measures how much later than its peers a node gets the members' vectors. The caller passes the time.

A broadcast confirms a vector once a quorum has it. A node on a slow link then still lacks the bytes. Its peers thus go
on earlier, and it needs that much more grace, or it would always drop the last vector.

Few steps show the whole lag, because batches of echoes delay the confirmations too. So a lag does not expire. It
shrinks by as much as the member's downloads have become faster since, and returns if they slow down again. A new
measurement that exceeds the shrunken lag replaces it, so an outage does not stay the record.
"""

from dataclasses import dataclass
from math import inf

from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.protocols.header import Digest, Header, PeerId
from p2pnode.protocols.steps.progress import Progress


@dataclass(slots=True)
class _Download:
    digest: Digest
    announced_at: float
    confirmed_at: float = inf


@dataclass(slots=True)
class _Lag:
    """One member's downloads have lagged by `longest_s` when its vector took `quorum_s` to reach a quorum."""

    longest_s: float = 0.0
    quorum_s: float = 0.0
    latest_s: float = 0.0

    def note(self, download: _Download, now: float) -> None:
        self.latest_s = max(0.0, min(self.longest_s, now - download.announced_at - self.quorum_s))
        if now - download.confirmed_at > self.latest_s:
            self.longest_s = self.latest_s = now - download.confirmed_at
            self.quorum_s = download.confirmed_at - download.announced_at


class DownloadLag:
    """Follows the latest vector of each member from its header to its last byte."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._downloads: dict[PeerId, _Download] = {}
        self._lags = {member: _Lag() for member in progress.party.committee.members}

    def announced(self, header: Header, now: float) -> None:
        if header.origin not in self._downloads or self._downloads[header.origin].digest != header.digest:
            self._downloads[header.origin] = _Download(header.digest, now)

    def confirmed(self, header: Header, now: float) -> None:
        self.announced(header, now)
        download = self._downloads[header.origin]
        download.confirmed_at = min(download.confirmed_at, now)

    def received(self, digest: Digest, now: float) -> None:
        for origin in [origin for origin, one in self._downloads.items() if one.digest == digest]:
            self._lags[origin].note(self._downloads.pop(origin), now)

    @property
    def seconds(self) -> float:
        """Returns the lag that f+1 members have, so attackers cannot stretch it."""
        lags = sorted((one.latest_s for one in self._lags.values()), reverse=True)
        return lags[one_honest_quorum(self._progress.exchanging(self._progress.position.step).f) - 1]
