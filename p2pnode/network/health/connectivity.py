"""This module describes which members have links to each other, as a node reports it at `GET /v1/links`.

The reports serve only for diagnosis, because a Byzantine member may send a false one.
"""

from collections.abc import Collection, Mapping
from itertools import combinations, islice

from pydantic import BaseModel, ValidationError

from p2pnode.protocols.header import PeerId

_PAIRS_MAX = 1024
"""A node's report lists at most this many pairs of peers that have no link to each other."""


class Connectivity(BaseModel, frozen=True, strict=True):
    """A Connectivity is one member's report of the links that it has, and of the links that its peers lack.

    Args:
        linked: the members to which the reporting member has a link.
        apart: the pairs of these members in which both say that they have no link to the other.
    """

    linked: tuple[PeerId, ...]
    apart: tuple[tuple[PeerId, PeerId], ...]

    @classmethod
    def of(cls, unlinked: Mapping[PeerId, Collection[PeerId]]) -> Connectivity:
        """Build a node's report of links from the last heartbeat of each peer to which the node has a link.

        `unlinked` maps each such peer to the members to which that peer says it has no link.
        """
        lacking = sorted(peer for peer, others in unlinked.items() if others)
        apart = ((a, b) for a, b in combinations(lacking, 2) if b in unlinked[a] and a in unlinked[b])
        return cls(linked=tuple(sorted(unlinked)), apart=tuple(islice(apart, _PAIRS_MAX)))

    @classmethod
    def parse(cls, data: bytes, n: int) -> Connectivity | None:
        """Decode a member's report of links from JSON. Return None if it is no valid report for n members."""
        try:
            view = cls.model_validate_json(data)
        except ValidationError:
            return None
        valid = all(0 <= peer < n for peer in view.linked) and all(0 <= a < b < n for a, b in view.apart)
        return view if valid else None


def running(views: Mapping[PeerId, Connectivity]) -> set[PeerId]:
    """Return the members known to run: those that reported their links, and those to which they have a link."""
    return set(views).union(*(view.linked for view in views.values()))


def unlinked_pairs(views: Mapping[PeerId, Connectivity]) -> list[tuple[PeerId, PeerId]]:
    """Return the sorted pairs of running members that have no link to each other, judging by the members' reports.

    If a member itself reports a link, that overrules what other members have heard about this pair.
    """
    pairs, alive = {pair for view in views.values() for pair in view.apart}, running(views)
    pairs |= {(min(a, b), max(a, b)) for a in views for b in alive - {a}}
    return sorted(pairs - {(min(a, b), max(a, b)) for a, view in views.items() for b in view.linked})
