"""Finds parameters that only this site trains, and whose changes the aggregation rule therefore drops.

An example is this site's rows of an embedding. A coordinate-wise rule cannot tell such a site from a Byzantine one, so
the model never learns these parameters.
"""

from collections.abc import Mapping, Sequence

import numpy as np

from p2pnode.arrays.vectors import Vector, WireVector, from_wire

_CHUNK, _CHUNKS_MAX = 2**14, 16
"""The check samples a large weight: it examines about `_CHUNKS_MAX` evenly spaced chunks of `_CHUNK` elements."""

_DROPPED_MIN = 16
"""A warning needs at least this many elements of one weight whose changes were dropped."""

_KEPT = 0.01
"""This site's change to an element counts as dropped if the aggregate keeps at most this fraction of the change."""


def dropped_changes(sizes: Mapping[str, int], rows: Sequence[WireVector], own: int, aggregate: Vector) -> str | None:
    """Returns a warning if the aggregation rule drops most of this site's changes to some weight, and otherwise None.

    A change counts only if most peers left that element unchanged, and the aggregate keeps almost nothing of it.

    Args:
        sizes: The number of elements of each exchanged weight, by name and in the order of the vector.
        rows: The models or gradients that the members sent in one step.
        own: The index of this site's vector in `rows`.
        aggregate: The vector that the rule computed from `rows`.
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
