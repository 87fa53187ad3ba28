"""Limits the waiting time and the work that each peer can cost a member, by a budget for each peer.

A budget outlasts the peer's links, and refills only as the run goes on. The *patience* is a round's longest wait for
slow members, and the *grace* is its first part, which costs no budget.

Safety never depends on a budget. These are all the waits that a peer can prolong, and the work that it can cause:

| the peer           | the wait ends                    | once its budget is spent        | module      |
| ------------------ | -------------------------------- | ------------------------------- | ----------- |
| is late            | with the patience                | it gets the grace, or no wait   | `patience`  |
| sends slowly       | when it is far slower than usual | another holder is asked at once | `downloads` |
| leads slowly       | with its ballot                  | the next member leads at once   | `leaders`   |
| asks for bytes     |                                  | its requests wait               | `serving`   |

Each kind has its own budget, so a slow site still leads, and one with a slow link is still awaited. Two waits need
none, because a network has each once: for members that have not started, and for the last holders in a handover.
The wait for members that load comes once after a member's own start, which no peer can cause.
Vouches, echoes, votes and seals need only a quorum, which the honest members make alone.
"""

from p2pnode.protocols.header import PeerId

RETRY_EVERY = 8
"""The number of rounds between two refills of the budgets that limit how long a member waits for each peer.

All members refill in the same rounds, so they wait for a slow peer together.
"""

_DEBT_MAX = 1.0


class Budget:
    """A token bucket for each peer, which limits the time or the work that the peer can cost this member.

    Each bucket begins with `size` units. One unit is the most that a peer can cost at a time.
    """

    def __init__(self, size: float) -> None:
        self._size = size
        self._used: dict[PeerId, float] = {}

    def is_spent(self, peer: PeerId) -> bool:
        return self._used.get(peer, 0.0) >= self._size

    @property
    def spent(self) -> set[PeerId]:
        return set(filter(self.is_spent, self._used))

    def charge(self, peer: PeerId, amount: float = 1.0) -> None:
        """Takes `amount` units from a peer's budget.

        The last charge may leave a debt. The debt is at most one unit, so that an honest peer recovers from any outage.
        """
        self._used[peer] = min(self._used.get(peer, 0.0) + amount, self._size + _DEBT_MAX)

    def refill(self, amount: float) -> None:
        """Gives `amount` units back to every peer's budget, up to its full size."""
        self._used = {peer: used - amount for peer, used in self._used.items() if used > amount}
