"""Finds the blocks of a flat model that hold weights of more than one tensor. Such a block is called a *seam*.

A codec gives all numbers of a block one step. In a seam, a tensor with a low learning rate would get the step of its
neighbour, and might never move. So seams travel as float32, and no tensor's precision depends on another tensor.
"""

from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from p2pnode.updates.kernels import BLOCK


def seams_of(bounds: Iterable[int], length: int) -> NDArray[np.intp]:
    """Returns the ascending indices of the seams among `length` weights, if tensors begin or end at these bounds."""
    return np.array(sorted({bound // BLOCK for bound in bounds if bound % BLOCK and bound < length}), np.intp)


def coordinates_of(seams: NDArray[np.intp], length: int) -> NDArray[np.intp]:
    """Returns the ascending coordinates of the weights in these seams."""
    coordinates: NDArray[np.intp] = (BLOCK * seams[:, None] + np.arange(BLOCK)).ravel()
    return coordinates[coordinates < length]
