"""Decides when a node gives up a run of its set, because its peers have gone on to a later one.

The members of a set wait for each other between two runs, but not for ever. A node that returns later would otherwise
wait in its old run, while its peers wait for it in theirs. The module does no I/O.
"""

from p2pnode.config.genesis import Genesis
from p2pnode.config.leave_one_out import later_runs
from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.protocols.header import PeerId


class PeersAhead:
    """Remembers which later runs of this network's set the peers have named when they refused a link."""

    def __init__(self, genesis: Genesis) -> None:
        self._later = later_runs(genesis)
        self._places = {later.network: place for place, later in enumerate(self._later)}
        self._needed = one_honest_quorum(genesis.f)
        self._reached: dict[PeerId, int] = {}

    def note(self, peer: PeerId, network: bytes) -> None:
        """Records that a peer states to be in this network."""
        if network in self._places:
            self._reached[peer] = self._places[network]

    @property
    def run(self) -> Genesis | None:
        """Returns the latest run that more than f peers have reached, or None if there is none.

        One of these peers is honest, so Byzantine members alone cannot make the node pass over a run.
        """
        places = sorted(self._reached.values(), reverse=True)
        return self._later[places[self._needed - 1]] if len(places) >= self._needed else None
