"""Judges whether a peer sends fast enough, by comparing it with the other peers, since no fixed rate fits all links.

Each byte that arrives extends its sender's deadline by the time that it would take at half the usual rate. So a peer
that stops or trickles misses its deadline within a second, whatever the size of the model. While the member's own link
is busy, a further sender would only take bandwidth from the others. Then any progress is enough.
"""

from collections.abc import Collection
from math import exp, expm1

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId

SLACK_S = 1.0
"""The most seconds of credit that a fast sender can save up, and the most debt that a slow sender can run up."""

SLOW_SHARE = 0.5
"""The share of the usual download rate below which a sender counts as slow.

The member's own link counts as busy above the same share of its best rate.
"""

SLOW_BYTES_PER_S = 250_000
"""The rate in bytes per second below which a sender counts as slow, until the usual rate has been measured.

The member's own link never counts as busy below this rate.
"""

ROUND_TRIPS = 6
"""The least length of a timeout, in measured round trips. A ballot is proven to need at most twelve message delays."""

RISE_MAX_S = 10.0
"""The most seconds by which one answer lengthens a peer's round trip.

An answer that spans a pause of the machine is no sign of a slow link, and a timeout is several round trips long.
"""

_MEAN_S = 0.5
"""The time constant, in seconds, of the moving mean that estimates the download rate of the member's link."""


class DownloadSpeeds:
    """A member's measurements of how fast its peers send, and of how busy its own link is.

    `due` holds each peer's deadline: the time at which it counts as slow unless more of its bytes arrive.
    """

    def __init__(self, committee: Committee) -> None:
        self.due: dict[PeerId, float] = {}
        self._honest = committee.ready_amplification_quorum
        self._rates: dict[PeerId, float] = {}
        """The rate of each peer's latest transfer, in bytes per second."""
        self._delays: dict[PeerId, float] = {}
        """Each peer's round trip: the seconds until the first bytes of its latest transfer were reported."""
        self._link = self._link_at = self._best = 0.0

    @property
    def delay_s(self) -> float:
        """Returns the usual seconds until a peer begins to answer a request,
        or 0 until f+1 peers have been measured.
        """
        return self._usual(self._delays.values(), largest=False) or 0.0

    def timeout(self, least_s: float, *, of_prompt_peers: bool = False) -> float:
        """Returns a timeout of `least_s` seconds, or a longer one if the peers answer slowly, as on a busy machine.

        The round trip that counts is the (f+1)-th longest. An honest peer has taken as long, so the others cannot
        stretch the timeout beyond what the slowest honest peer needs. With `of_prompt_peers`, it is the (f+1)-th
        shortest, which slow peers do not lengthen.
        """
        return max(least_s, ROUND_TRIPS * (self._usual(self._delays.values(), largest=not of_prompt_peers) or 0.0))

    def is_busy(self, now: float) -> bool:
        """Returns whether bytes arrive about as fast as the member's link can take them,
        at half its best rate or more.
        """
        return self._link_rate(now) >= max(SLOW_SHARE * self._best, SLOW_BYTES_PER_S)

    def answered(self, peer: PeerId, seconds: float) -> None:
        self._delays[peer] = min(seconds, self._delays.get(peer, 0.0) + RISE_MAX_S)

    def measured(self, peer: PeerId, nbytes: int, seconds: float) -> None:
        """Records a peer's rate: its present transfer has brought `nbytes` in the `seconds` since it could begin."""
        if seconds > 0:
            self._rates[peer] = nbytes / seconds

    def received(self, peer: PeerId, nbytes: int, seconds: float, allowed: float, now: float) -> None:
        """Extends a peer's deadline for `nbytes` more that came in `seconds`,
        and updates the rate of the member's link.

        `allowed` is the deadline that the peer had without sending anything.
        """
        weight = -expm1(-seconds / _MEAN_S) / seconds if seconds > 0 else 1 / _MEAN_S
        self._link, self._link_at = self._link_rate(now) + nbytes * weight, now
        self._best = max(self._best, self._link)
        usual = self._usual(self._rates.values(), largest=True)
        bought = nbytes / (SLOW_SHARE * usual if usual else SLOW_BYTES_PER_S)
        due = max(self.due.get(peer, allowed), allowed, now - SLACK_S) + bought
        self.due[peer] = now + SLACK_S if self.is_busy(now) else min(due, now + SLACK_S)

    def age(self) -> None:
        """Halves the best rate known of the member's link, because the link may have become slower."""
        self._best *= SLOW_SHARE

    def _link_rate(self, now: float) -> float:
        return self._link * exp((self._link_at - now) / _MEAN_S)

    def _usual(self, values: Collection[float], *, largest: bool) -> float | None:
        """Returns the (f+1)-th best of the peers' values, which an honest peer has surely reached, or None if too few.

        The best values are the largest ones if `largest`, and otherwise the smallest.
        """
        return sorted(values, reverse=largest)[self._honest - 1] if len(values) >= self._honest else None
