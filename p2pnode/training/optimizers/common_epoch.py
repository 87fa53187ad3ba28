"""Gives all sites one length of an epoch, so that a schedule by epochs runs at one speed.

All sites take equally many steps. So they draw as many samples as the pooled data have in the mean of their own epochs.
Each site states its own epoch on every new link, and nobody waits for a statement.

Sites that have the same statements compute the same length. There is no agreement on them: a Byzantine member can state
another number to each site, and so make the lengths differ, but only within the range of the honest sites' own epochs.
"""

from collections import Counter
from collections.abc import Collection, Mapping

from p2pnode.protocols.committee import honest_majority_quorum

STATEMENTS_MAX = 8
"""A peer can change its statement this often in one process. Each change may cost a replay of the schedule."""


class CommonEpoch:
    """Collects the peers' epochs, in local steps. The event loop may call `hear` while the worker reads.

    Args:
        peers: the names of the other members that train.
        f: the number of those that may be Byzantine.
    """

    def __init__(self, peers: Collection[str], f: int) -> None:
        self._peers, self._f = frozenset(peers), f
        self._heard: dict[str, int] = {}
        self._remembered: dict[str, int] = {}
        self._changes = Counter[str]()

    @property
    def statements(self) -> dict[str, int]:
        """Returns the latest known epoch of each peer that has stated one."""
        return self._remembered | self._heard

    def hear(self, peer: str, epoch: int) -> None:
        """Takes a peer's statement, which is at least 1. A peer that restarts with other data states a new one."""
        if peer in self._peers and self._heard.get(peer) != epoch and self._changes[peer] < STATEMENTS_MAX:
            self._changes[peer] += 1
            self._heard = self._heard | {peer: epoch}

    def restore(self, statements: Mapping[str, int]) -> None:
        """Takes the `statements` of a checkpoint, so that a peer that is down after a restart still counts."""
        self._remembered = {peer: epoch for peer, epoch in statements.items() if peer in self._peers}

    def length(self, own: int) -> int:
        """Returns the winsorized mean of this site's epoch and the peers', which lies between two honest ones.

        The f shortest and the f longest count as the nearest of the others. If there are fewer than 2f+1, copies of the
        site's own epoch fill them up.
        """
        epochs = [own, *self.statements.values()]
        epochs += [own] * (honest_majority_quorum(self._f) - len(epochs))
        least, most = sorted(epochs)[self._f], sorted(epochs, reverse=True)[self._f]
        return round(sum(min(max(epoch, least), most) for epoch in epochs) / len(epochs))
