"""Finds parameters that only this site trains, such as its rows of an embedding, and that the rule therefore drops.

A rule on single coordinates cannot tell such a site from an attacker. The model then never learns these parameters.
"""

from collections.abc import Mapping, Sequence

import numpy as np

from p2pnode.arrays.vectors import Vector, WireVector, from_wire

_CHUNK, _CHUNKS_MAX = 2**14, 16
"""Of a larger weight, only so many evenly spaced chunks are looked at."""

_DROPPED_MIN = 16
"""Fewer numbers of a weight justify no warning."""

_KEPT = 0.01
"""A change counts as dropped if the aggregate keeps at most this share of it."""


def dropped_changes(sizes: Mapping[str, int], rows: Sequence[WireVector], own: int, aggregate: Vector) -> str | None:
    """A warning, if most of this site's changes to a weight are its alone, and the aggregate has none of them.

    Args:
        sizes: the elements of each exchanged weight, in order.
        rows: the models or gradients of a step, with this site's at the index `own`.
    """
    end = 0
    for name, size in sizes.items():
        begin, end, changed, dropped = end, end + size, 0, 0
        for first in range(begin, end, max(_CHUNK, size // _CHUNKS_MAX)):
            at = np.arange(first, min(first + _CHUNK, end))
            values = np.array([from_wire(row, at) for row in rows])
            others = np.delete(values, own, axis=0)
            with np.errstate(all="ignore"):
                usual = np.sort(others, axis=0)[len(others) // 2]
                change = np.abs(values[own] - usual)
                untouched = 2 * (others == usual).sum(axis=0) > max(2, len(others))
                differs = change > np.abs(usual) * 2.0**-16
                changed += int(differs.sum())
                dropped += int((differs & untouched & (np.abs(aggregate[at] - usual) <= _KEPT * change)).sum())
        if dropped >= _DROPPED_MIN and 2 * dropped > changed:
            return (
                f"the rule drops {dropped / changed:.0%} of this site's changes to {name}, because only this site "
                "trains these numbers, as with rows of an embedding. The model will not learn them. Remedy: create "
                "the network with --recipe consensus, whose default rule keeps them; or make the layer personal"
            )
    return None
