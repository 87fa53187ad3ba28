"""Defines the weights that a rotated trimmed mean follows as far as its guarantees allow."""

from typing import NamedTuple

from p2pnode.arrays.vectors import Vector


class Guide(NamedTuple):
    """Asks for a weighted mean of the vectors, as far as the trimming allows that.

    Each coordinate stays between two trimmed means: that without the `spare` highest values, and that without the
    `spare` lowest. A node would get either if so many vectors had come late. So whatever holds for each coordinate of
    every trimmed mean of n − `spare` of these vectors holds for any weights.

    Args:
        weights: (n,) float32, at least 0, with the sum 1. The first 2f+1 vectors give the origin, so they should have
            the largest weights: a far origin would round all others away.
        spare: at least 1, and less than n − 2f.
    """

    weights: Vector
    spare: int
