"""Judges whether a peer sends fast enough: by the other peers, since no fixed rate fits all links.

Bytes buy their sender time, at half the usual rate of a transfer. So a peer that stops or trickles falls behind within
a second, whatever the size of the model. While the member's own link is busy, a further holder would only take bytes
from the others. Then any progress is enough.
"""

from collections.abc import Collection
from math import exp, expm1

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId

SLACK_S = 1.0
"""The most seconds that a sender can be ahead of its pace, or behind."""

SLOW_SHARE = 0.5
"""A sender is slow below this share of the usual rate. A link is busy above this share of its best one."""

SLOW_BYTES_PER_S = 250_000
"""Stands in for both limits until they are measured."""

_MEAN_S = 0.5
"""The rate of the link is a moving mean over about so many seconds."""


class DownloadSpeeds:
    """What a member has measured of its downloads. `due` has the time until which each peer's bytes have paid."""

    def __init__(self, committee: Committee) -> None:
        self.due: dict[PeerId, float] = {}
        self._honest = committee.ready_amplification_quorum
        self._rates: dict[PeerId, float] = {}
        """Bytes per second of each peer's latest transfer."""
        self._delays: dict[PeerId, float] = {}
        """Seconds until its first bytes were reported."""
        self._link = self._link_at = self._best = 0.0

    @property
    def delay_s(self) -> float:
        """The usual time until an answer begins."""
        return self._usual(self._delays.values(), largest=False) or 0.0

    def is_busy(self, now: float) -> bool:
        """Whether bytes arrive about as fast as the member's link can take them."""
        return self._link_rate(now) >= max(SLOW_SHARE * self._best, SLOW_BYTES_PER_S)

    def answered(self, peer: PeerId, seconds: float) -> None:
        self._delays[peer] = seconds

    def measured(self, peer: PeerId, nbytes: int, seconds: float) -> None:
        """A transfer has brought so many bytes since its turn came."""
        if seconds > 0:
            self._rates[peer] = nbytes / seconds

    def received(self, peer: PeerId, nbytes: int, seconds: float, allowed: float, now: float) -> None:
        """So many more bytes came in so many seconds. Without any, the peer had time until `allowed`."""
        weight = -expm1(-seconds / _MEAN_S) / seconds if seconds > 0 else 1 / _MEAN_S
        self._link, self._link_at = self._link_rate(now) + nbytes * weight, now
        self._best = max(self._best, self._link)
        usual = self._usual(self._rates.values(), largest=True)
        bought = nbytes / (SLOW_SHARE * usual if usual else SLOW_BYTES_PER_S)
        due = max(self.due.get(peer, allowed), allowed, now - SLACK_S) + bought
        self.due[peer] = now + SLACK_S if self.is_busy(now) else min(due, now + SLACK_S)

    def age(self) -> None:
        """The link may have become slower."""
        self._best *= SLOW_SHARE

    def _link_rate(self, now: float) -> float:
        return self._link * exp((self._link_at - now) / _MEAN_S)

    def _usual(self, values: Collection[float], *, largest: bool) -> float | None:
        """The best value that an honest peer has reached for sure."""
        return sorted(values, reverse=largest)[self._honest - 1] if len(values) >= self._honest else None


Pace = DownloadSpeeds  # its name in earlier releases
