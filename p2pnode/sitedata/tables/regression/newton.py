"""Takes safeguarded Newton steps, and reads from an information matrix what the data do not determine.

All members run this code on the same sums, so it uses only `algebra`. An information matrix is a sum over rows, so its
inverse is the covariance of the estimate. The limits are for the coefficients of scaled columns.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.reproducible import total
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra

type Record = NDArray[Any]
"""One element of a structured array, of shape (). Its fields are views, so they change the array."""

type Fields = list[tuple[str, str, tuple[int, ...]]]
"""The name, the type and the shape of each field of a `Record`."""

_DAMPING_SHARE, _DAMPING_MIN, _DAMPING_MAX = 1e-9, 1e-15, 1e-7
"""A step assumes this share of the largest information in every direction, so it also exists where the data have none.

It is no penalty, so it does not move the estimate. It falls with the information if the outcomes are fully separated.
"""

_ROUNDING = 1e-10
"""The share of a term's own information that the damping adds. It covers the rounding errors of large sums."""

_FLAT, _FLAT_SHARE = 1e-3, 1e-8
"""The information, and the share of a term's own, that `undetermined` adds to see whether a variance depends on it."""

_DEPENDS = 1.1
"""The factor by which that must lower a variance. It does so in a direction with less than 0.01 of information, where
the standard error of a scaled column's coefficient is above 10.
"""

_KEPT_SHARE = 0.01
"""A direction that keeps far more than this share of its earlier information is not flat, however little that was."""

_SECANTS_MAX = 30

_MISSTATED = 1.25
"""A step contradicts the matrices at its ends if its gradients show a curvature beyond both, by this factor."""

_STEP_MAX = 3.0
"""No coefficient moves by more than this in one step, or by more than the largest coefficient's size."""

_COEFFICIENT_MAX = 1e6

_RETREAT, _RETREATS_MAX = 0.25, 4
"""A step that lowers the likelihood is cut to this share, up to so many times.

The last cut is kept in any case. The step may have been right for other sites than those that answer now.
"""


class Search:
    """The two points of a search for the largest likelihood. They are kept in a record of the common state.

    Sites answer the `trial`, and state how their likelihood has changed from the `anchor`. If the sum has not fallen,
    the trial becomes the anchor, and the next step begins there.
    """

    def __init__(self, record: Record) -> None:
        self._record = record
        self.anchor: Numbers = record["anchor"]
        self.trial: Numbers = record["trial"]

    @staticmethod
    def fields(size: int) -> Fields:
        """Returns the fields that the record needs, for so many coefficients."""
        return [("anchor", "<f8", (size,)), ("trial", "<f8", (size,)), ("retreats", "<i8", ())]

    def accepts(self, *, has_fallen: bool) -> bool:
        """Makes the trial the anchor, and returns True. If the likelihood has fallen, it shortens the step instead."""
        if has_fallen and self._record["retreats"] < _RETREATS_MAX:
            self._record["retreats"] += 1
            self.trial[:] = self.anchor + _RETREAT * (self.trial - self.anchor)
            return False
        self._record["retreats"] = 0
        self.anchor[:] = self.trial
        return True

    def advance(self, step: Numbers, scales: Numbers | float = 1.0) -> None:
        """Sets the next trial along a finite step from the anchor. `scales` are those of columns in their own units."""
        room, longest = max(_STEP_MAX, np.abs(self.anchor * scales).max()), np.abs(step * scales).max()
        shortened = step * (room / longest) if longest > room else step
        self.trial[:] = np.clip(self.anchor + shortened, -_COEFFICIENT_MAX / scales, _COEFFICIENT_MAX / scales)


class Secants:
    """Corrects blurred information matrices by what the gradients have shown on the steps so far, as BFGS does.

    With blurred matrices alone, a fit converges only linearly. The sites send nothing more for the correction. It
    begins with the first step that contradicts the matrices, so exact ones keep Newton's own steps. It trusts the
    gradients, so it is not for a network that tolerates liars.

    A secant is a step, and the fall of the gradient along it. It is kept whitened by the matrix of its time. So it
    describes the blur's relative error, and stays useful while the curvature changes.
    """

    def __init__(self, record: Record) -> None:
        self._record = record

    @staticmethod
    def fields(size: int) -> Fields:
        """Returns the fields that the record needs, for so many coefficients."""
        return [
            ("secants", "<f8", (_SECANTS_MAX, 2, size)),
            ("last", "<f8", (2, size)),
            ("stated", "<f8", (size, size)),
        ]

    @property
    def are_in_use(self) -> bool:
        return bool(self._record["secants"].any())

    def corrected(self, point: Numbers, gradient: Numbers, information: Numbers) -> Numbers:
        """Takes the sums at the next accepted point, and returns the matrix for the step from there."""
        secants, last, stated = (self._record[name] for name in ("secants", "last", "stated"))
        step, fall = point - last[0], last[1] - gradient
        low, high = sorted(algebra.dot(step, algebra.times(matrix, step)) for matrix in (stated, information))
        is_contradicted = not low / _MISSTATED <= algebra.dot(step, fall) <= high * _MISSTATED
        is_due = stated.any() and (self.are_in_use or is_contradicted)
        if is_due and (midway := damped_factor((stated + information) / 2)) is not None:
            secants[:] = [*secants[1:], (algebra.times(midway.T, step), algebra.whiten(midway, fall))]
        last[:], stated[:] = (point, gradient), information
        if not self.are_in_use or (factor := damped_factor(information)) is None:
            return information
        steps, falls = (algebra.times(factor, one) for one in secants[secants.any(axis=(1, 2))].transpose(1, 2, 0))
        for step, fall in zip(algebra.solve(factor, steps).T, falls.T, strict=True):
            expected = algebra.times(information, step)
            assumed, shown = algebra.dot(step, expected), algebra.dot(step, fall)
            if min(assumed, shown) > _DAMPING_MIN * algebra.dot(step, step):
                information = information - np.outer(expected, expected) / assumed + np.outer(fall, fall) / shown
        return information


def damped_factor(information: Numbers) -> Numbers | None:
    """Returns the Cholesky factor for a Newton step, or None if no rows can have this information matrix."""
    return algebra.cholesky(information + _damping(information))


def _damping(information: Numbers) -> Numbers:
    everywhere = np.clip(_DAMPING_SHARE * information.diagonal().max(), _DAMPING_MIN, _DAMPING_MAX)
    return np.diag(everywhere + _ROUNDING * information.diagonal())


class Flatness:
    """Tells the directions in which an information matrix is flat from those that the data determine.

    A direction is flat if columns are collinear, if no site has a contrast within its own rows, or if the estimate has
    run away because a term separates the outcomes.

    Args:
        information: a matrix that has a `damped_factor`.
        earlier: the matrix before any estimate could run away, or None if it is unknown. With it, a direction is flat
            only if it has lost its information, or never had any. So a year and its square are not flat.
    """

    def __init__(self, information: Numbers, earlier: Numbers | None = None) -> None:
        self._added = added = np.diag(_FLAT + _FLAT_SHARE * information.diagonal())
        if earlier is not None and (both := algebra.cholesky(added + _KEPT_SHARE * earlier)) is not None:
            # The parallel sum A − A(A + B)⁻¹A is close to the smaller one of A and B in each direction.
            self._added = added - added.diagonal()[:, None] * algebra.solve(both, added) + 2 * _damping(information)
        damped, raised = damped_factor(information), algebra.cholesky(information + self._added)
        assert damped is not None
        self._damped, self._raised = damped, damped if raised is None else raised

    def undetermined(self, contrasts: Numbers) -> NDArray[np.bool_]:
        """Returns for each column of `contrasts` whether a move along a flat direction changes its value."""
        damped, raised = (total(np.square(algebra.whiten(one, contrasts))) for one in (self._damped, self._raised))
        return damped > _DEPENDS * raised

    def step(self, gradient: Numbers) -> Numbers:
        """Returns a Newton step that stays short in the flat directions."""
        return algebra.solve(self._raised, gradient)

    def flat_part(self, vector: Numbers) -> Numbers:
        """Returns the projection of a vector onto the flat directions."""
        # One application of P keeps nearly all of a flat direction, and nearly nothing of any other. The polynomial
        # 10P³ − 15P⁴ + 6P⁵ cubes both errors.
        powers = [vector]
        for _ in range(5):
            powers.append(self.step(algebra.times(self._added, powers[-1])))
        return 10 * powers[3] - 15 * powers[4] + 6 * powers[5]
