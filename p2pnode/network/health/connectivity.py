"""Which members have links to each other, as `GET /v1/links` answers. It serves diagnosis only: members may lie."""

from collections.abc import Collection, Mapping
from itertools import combinations, islice

from pydantic import BaseModel, ValidationError

from p2pnode.protocols.header import PeerId

_PAIRS_MAX = 1024


class Connectivity(BaseModel, frozen=True, strict=True):
    """One member's view.

    Args:
        linked: the members to which it has a link.
        apart: pairs of these of which both report no link to the other.
    """

    linked: tuple[PeerId, ...]
    apart: tuple[tuple[PeerId, PeerId], ...]

    @classmethod
    def of(cls, unlinked: Mapping[PeerId, Collection[PeerId]]) -> "Connectivity":
        """The view from the last heartbeat of each linked peer."""
        lacking = sorted(peer for peer, others in unlinked.items() if others)
        apart = ((a, b) for a, b in combinations(lacking, 2) if b in unlinked[a] and a in unlinked[b])
        return cls(linked=tuple(sorted(unlinked)), apart=tuple(islice(apart, _PAIRS_MAX)))

    @classmethod
    def parse(cls, data: bytes, n: int) -> "Connectivity | None":
        """None if the data are no view of a network of n members."""
        try:
            view = cls.model_validate_json(data)
        except ValidationError:
            return None
        valid = all(0 <= peer < n for peer in view.linked) and all(0 <= a < b < n for a, b in view.apart)
        return view if valid else None


def running(views: Mapping[PeerId, Connectivity]) -> set[PeerId]:
    """The members that answered, or have a link to one that did."""
    return set(views).union(*(view.linked for view in views.values()))


def unlinked_pairs(views: Mapping[PeerId, Connectivity]) -> list[tuple[PeerId, PeerId]]:
    """Pairs of running members without a link. A member's own answer counts before what others heard of it."""
    pairs, alive = {pair for view in views.values() for pair in view.apart}, running(views)
    pairs |= {(min(a, b), max(a, b)) for a in views for b in alive - {a}}
    return sorted(pairs - {(min(a, b), max(a, b)) for a, view in views.items() for b in view.linked})
