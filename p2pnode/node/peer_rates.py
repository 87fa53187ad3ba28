"""Lets the sites of a network of scripts compare their places in their learning rate schedules.

Each site states its rate as a share of its initial one, so sites with other optimizers remain comparable. The
statements serve only a note to the site's owner, and never change the training.
"""

from collections import deque
from collections.abc import Callable

from p2pnode.network.codec import RATE_MAX, RATE_UNIT, Rate
from p2pnode.protocols.committee import honest_majority_quorum
from p2pnode.protocols.header import PeerId

_CHANGE, _RENEWED_AFTER = 0.02, 16
"""A site states its rate when that has changed by this share, and otherwise after so many rounds."""

_KEPT = 4
"""So many statements are kept of each peer, which may be some rounds ahead."""


class PeerRates:
    """Collects the peers' statements, and holds this site's. The loop's thread and the event loop may both call it.

    Args:
        shares: False if this site only listens.

    Attributes:
        own: this site's latest statement; None before its first round has ended.
    """

    def __init__(self, f: int, *, shares: bool = True) -> None:
        self._f, self._shares = f, shares
        self.own: Rate | None = None
        self._sent: Rate | None = None
        self._heard: dict[PeerId, tuple[Rate, ...]] = {}

    def state(self, step: int, share: float) -> None:
        """Takes the rate with which this site has ended a round, as a share of its initial rate."""
        if not self._shares:
            return
        new, old = Rate(step, round(min(share * RATE_UNIT, RATE_MAX))), self.own
        if old is None or step >= old.step + _RENEWED_AFTER or abs(new.share - old.share) > _CHANGE * old.share:
            self.own = new

    def send_news(self, broadcast: Callable[[Rate], None]) -> None:
        """Sends this site's statement, unless it has done so already."""
        if (own := self.own) is not None and own is not self._sent:
            self._sent = own
            broadcast(own)

    def hear(self, peer: PeerId, statement: Rate) -> None:
        self._heard = self._heard | {peer: tuple(deque((*self._heard.get(peer, ()), statement), _KEPT))}

    def usual(self, step: int, own: float) -> float | None:
        """Returns the median of the peers' shares in this round, or None if too few have stated one.

        Of two middle values, it takes the nearer to this site's `own`. So f liars cannot make a difference seem larger
        than it is to some honest peer.
        """
        valid = ([one for one in said if 0 <= step - one.step < 2 * _RENEWED_AFTER] for said in self._heard.values())
        shares = sorted(said[-1].share / RATE_UNIT for said in valid if said)
        if not shares or len(shares) + 1 < honest_majority_quorum(self._f):
            return None
        return min(max(own, shares[(len(shares) - 1) // 2]), shares[len(shares) // 2])
