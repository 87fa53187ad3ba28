"""Decides when a node leaves its run of a set for another one, because its peers are there.

A peer names its network when it refuses a link. Three rules let the honest members meet in one run, whatever the others
tell whom, and however long any of them was away:

* **Follow.** A node goes on to the latest run that more than f peers have reached. One of them is honest.
* **Return.** A node whose run cannot begin returns to an earlier run in which more than f peers are stuck. They may
  need its signature or its vote. It stays there until n−f members are done.
* **Change.** The members can decide a change of their main run after some of them have begun its set. That decision
  proves itself, so a node takes it from any peer, and returns to the main run with it. The changed run has its own set.

A run that stops early goes on under a hash that its genesis does not tell. A node asks a peer in an unknown network
which run that continues. The answer needs no proof, because the peer could as well have named that run.

Of n−f ≥ 2f+1 honest members, more than f are in the median run or beyond it, and more than f are in it or before it. So
the first two rules bring all of them to that run. The module does no I/O, and reads no clock.
"""

from collections.abc import Collection, Sequence

from p2pnode.config.genesis import Genesis
from p2pnode.config.leave_one_out import later_runs
from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.protocols.header import PeerId

STUCK_MARGIN_S = 60.0
"""A peer counts as stuck if it is in an earlier run for so many seconds longer than a finished node stays there."""


class PeersAhead:
    """Remembers which later runs of this network's set the peers have named when they refused a link."""

    def __init__(self, genesis: Genesis) -> None:
        self._later = later_runs(genesis)
        self._places = {later.network: place for place, later in enumerate(self._later)}
        self._needed = one_honest_quorum(genesis.f)
        self._reached: dict[PeerId, int] = {}

    def has(self, peer: PeerId) -> bool:
        return peer in self._reached

    def note(self, peer: PeerId, network: bytes) -> None:
        """Records where a peer states to be. A peer that has returned to this run or an earlier one is not ahead."""
        self._reached.pop(peer, None)
        if network in self._places:
            self._reached[peer] = self._places[network]

    @property
    def run(self) -> Genesis | None:
        """Returns the latest run that more than f peers have reached, or None if there is none.

        One of these peers is honest, so Byzantine members alone cannot make the node pass over a run.
        """
        places = sorted(self._reached.values(), reverse=True)
        return self._later[places[self._needed - 1]] if len(places) >= self._needed else None


class PeersBehind:
    """Remembers which peers are stuck in earlier runs of a set.

    Args:
        earlier: the last genesis that this node knows of each earlier run, in the order of running.
        f: the number of members that may be Byzantine.
        stay_s: the longest time for which a node stays in a run that it has finished.
    """

    def __init__(self, earlier: Sequence[Genesis], f: int, stay_s: float) -> None:
        self._earlier = earlier
        self._places = {name: place for place, one in enumerate(earlier) for name in (one.first_network, one.network)}
        self._needed = one_honest_quorum(f)
        self._stuck_s = stay_s + STUCK_MARGIN_S
        self._first_seen: dict[PeerId, tuple[int, float]] = {}
        self._stuck: dict[PeerId, int] = {}

    def note(self, peer: PeerId, network: bytes, now: float) -> None:
        """Records where a peer states to be. It must state an earlier run again after the wait to count as stuck."""
        seen, place = self._first_seen.pop(peer, None), self._places.get(network)
        self._stuck.pop(peer, None)
        if place is not None:
            since = seen[1] if seen is not None and seen[0] == place else now
            self._first_seen[peer] = place, since
            if now - since > self._stuck_s:
                self._stuck[peer] = place

    @property
    def run(self) -> Genesis | None:
        """Returns the earliest run in or before which more than f peers are stuck, or None if there is none."""
        places = sorted(self._stuck.values())
        return self._earlier[places[self._needed - 1]] if len(places) >= self._needed else None


class Whereabouts:
    """Applies the module's three rules for one node in one network of a set.

    Args:
        genesis: the node's present network.
        earlier, stay_s: as in `PeersBehind`. `earlier` begins with the main run only if that states the set. A set that
            the members have approved afterwards stands alone.
        has_returned: whether the node has begun a later run of the set, and has come back to this one.

    Attributes:
        main: the main run whose change ends this run, or None if there is none.
    """

    def __init__(self, genesis: Genesis, earlier: Sequence[Genesis], stay_s: float, *, has_returned: bool) -> None:
        self.main = next((one for one in earlier if one.left_out is None), None)
        self._genesis = genesis
        self._network = genesis.network
        self._set = {one.network for one in later_runs(self.main)} if self.main else set()
        self._upgraded = {one.up_to_date.network: one.network for one in later_runs(genesis)}
        self._has_returned = has_returned
        self._other_runs = [one.first_network for one in (*earlier, *later_runs(genesis)) if one.left_out is not None]
        self._known = {self._network, *(one.network for one in earlier), *self._other_runs}
        self._continued: dict[PeerId, tuple[bytes, bytes]] = {}
        """The unknown network that a peer has last named, and the first network of its run."""
        self._ahead = PeersAhead(genesis)
        self._behind = PeersBehind(earlier, genesis.f, stay_s)

    def note(self, peer: PeerId, network: bytes, now: float) -> None:
        """Records the network that a peer has named when it refused a link. `now` is the time in seconds."""
        network = self._first_network(peer, network)
        self._ahead.note(peer, network)
        self._behind.note(peer, network, now)

    def linked(self, peer: PeerId, now: float) -> None:
        """Records that a peer is in this node's network."""
        self.note(peer, self._network, now)

    def may_continue(self, peer: PeerId, network: bytes) -> Sequence[bytes]:
        """Returns the first networks of the runs about which the node must ask a peer that is in this network."""
        is_known = self._first_network(peer, network) in self._known
        return () if is_known or not self._genesis.may_stop_early else self._other_runs

    def continues(self, peer: PeerId, network: bytes, first: bytes) -> None:
        """Records a peer's word that its network continues the run that began as `first`."""
        self._continued[peer] = network, first

    def _first_network(self, peer: PeerId, network: bytes) -> bytes:
        named, first = self._continued.get(peer, (network, network))
        return self._upgraded.get(network, first if named == network else network)

    def is_ahead(self, peer: PeerId) -> bool:
        """Returns whether this peer is in a later run, and so is done with the node's."""
        return self._ahead.has(peer)

    def may_know_a_change(self, network: bytes) -> bool:
        """Returns whether the node must ask a peer in this network how the main run has ended."""
        return self.main is not None and network not in self._set

    def later_run(self, *, is_changed: bool) -> Genesis | None:
        """Returns the run to which the node follows its peers, or None.

        Once a main run `is_changed` by a decision, its set is void, and the peers in that set will return.
        """
        return None if is_changed and self._genesis.left_out is None else self._ahead.run

    def earlier_run(self, steps: int) -> Genesis | None:
        """Returns the run to which the node returns, or None. It has completed so many `steps` of its present run.

        After one step, more than f honest members have reached this run. The others follow these, and need no help.
        """
        return None if steps else self._behind.run

    def must_stay(self, done: Collection[PeerId]) -> bool:
        """Returns whether a finished node stays beyond its grace time, if these peers are done.

        Several nodes may have to return. If each left again in time, they might never be there together.
        """
        return self._has_returned and 1 + len(done) < self._genesis.committee.gather_quorum
