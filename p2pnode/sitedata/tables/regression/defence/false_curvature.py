"""Keeps a false matrix under masks from growing until it stops the fit.

A masked matrix is whitened by the last sum, and only its length is bounded. So with the bound b, a liar can add b times
the last curvature in one direction, and its lie compounds from step to step unless b is small. But b is the length of
an honest matrix, which is large if the sites differ much, as when each has categories of its own.

The matrices are therefore whitened by the last sum plus a ridge, a multiple of the identity. The ridge is kept just
large enough to make b small. It follows only the sites' votes on their lengths, which liars cannot move beyond the
honest ones. A lie then ends at about twice the honest curvature plus the ridge, which is a few times the information in
which the sites differ. That can still slow a term of which all sites together know much less.
"""

import numpy as np

from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra

_ROOM = 0.4
"""The share of the whitening matrix that f liars may add together."""

_CHANGE_MAX = 4.0
"""The ridge changes by no more than this factor in a step, and never exceeds so many times its first value."""

_RIDGE_MIN = 0.01
"""It is far below the prior, and lets the ridge grow again within a few steps."""


class Ridge:
    """The multiple of the identity that whitens the masked matrices together with the last sum. It is 0 at first.

    Attributes:
        state: the bytes of all that changes, which all members hold alike.
    """

    def __init__(self, f: int) -> None:
        self._f, self._sizes = f, np.zeros(2)
        """The present size of the ridge, and the largest."""
        self.state = self._sizes.view(np.uint8)

    def begin(self, length: float) -> None:
        """Takes the usual length of the first matrices, which no earlier sum has whitened."""
        self._sizes[:] = np.array([1, _CHANGE_MAX]) * self._f * length

    def follow(self, length: float) -> None:
        """Takes the usual length of the matrices that the present ridge has whitened."""
        change = np.clip(self._f * length / _ROOM, 1 / _CHANGE_MAX, _CHANGE_MAX)
        self._sizes[0] = max(min(change * self._sizes[0], self._sizes[1]), _RIDGE_MIN)

    def added_to(self, factor: Numbers) -> Numbers:
        """Returns the Cholesky factor of the sum of the ridge and the matrix that has this factor."""
        with np.errstate(all="ignore"):
            wider = algebra.cholesky(algebra.times(factor, factor.T) + self._sizes[0] * np.eye(len(factor)))
        return factor if wider is None else wider
