"""Fits the network's linear model from the sums of the sites' gradients and information matrices.

The fit has two stages. The first adds a weak normal prior, so it always has a finite end. The second removes the prior,
and ends at the maximum likelihood estimate. Where the data determine none, the model keeps the first stage's value. So
a category without events gets a low risk, and not a risk of 0.

A network that tolerates liars stops after the first stage. Without a prior, a liar could move the model without limit
in any direction in which honest rows do not resist, such as that of a category that no site has.
"""

import math
from collections.abc import Sequence
from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Vector
from p2pnode.config.data_schema import DataSchema
from p2pnode.config.newton import ROUNDS, model_shape
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra
from p2pnode.sitedata.tables.regression.newton import Fields, Flatness, Search, Secants, damped_factor
from p2pnode.sitedata.tables.regression.site_model import SiteModel

PRIOR_DEVIATION, INTERCEPT_DEVIATION = 2.5, 10.0
"""The prior's standard deviations of a scaled column's coefficient, and of an intercept.

They are the scales that Gelman and others recommend for logistic regression (Annals of Applied Statistics 2, 2008).
"""

_CLOSE, _ROUGHLY, _ROBUSTLY = 0.002, 0.3, 0.01
"""The length of a step, in standard errors, below which a stage ends: the second, the first, and the only one."""

_OVERSHOOT = 1.0
"""The gradient at the trial must show an overshoot by more than this many standard errors to have a robust step cut.

The rule's weights change from round to round, so its aggregates are not exactly the gradients of one function.
"""

_GROWING, _NEGLIGIBLE = 1.1, 0.01
"""A robust fit goes on while a term's information grows by more than this factor and this amount in a round.

The sites are then still held below the ceiling of `matrices`, and do not yet count by their rows.
"""

_HELD_BACK = 0.6
"""A term counts as undetermined if its next Newton step without the prior would be longer than this.

That step is about 1 for a term that separates the outcomes, however far the term has run already.
"""


class _Stage(IntEnum):
    WITH_PRIOR = 0
    WITHOUT_PRIOR = 1
    CONVERGED = 2
    CHECKING = 3


class ModelFit:
    """The state of the fit, which all members hold alike.

    In each iteration, the caller passes the sum of the sites' `statement`s to `take_gradient`. If that accepts the
    step, the caller passes the sum of their matrices at the same point to `take_information`.

    Args:
        weights: the model's initial parameters, from which the fit starts.
        robust: whether the network tolerates liars. The fit then has the defences of `defence`.
        state: memory for the attribute of this name, if the caller wants to provide it.

    Attributes:
        size: the number of coefficients.
        state: the bytes of all that changes. The caller may overwrite them with those of another member.
        factor: the Cholesky factor L of the last information matrix, with the prior. The length of L⁻¹g is that of the
            Newton step for the gradient g, in standard errors. Gradients are sent, and compared, in this form.
            If `take_information` got a `norm`, it is the factor of that.
        information: the last sum of the sites' matrices, without the prior. It is 0 at first.
        correction: what the model adds to the `point`, if the fit is robust. The search does not see it.
        held: 1 for the coefficient of each term that has needed this correction.
    """

    def __init__(
        self, schema: DataSchema, weights: Vector, *, robust: bool, state: NDArray[np.uint8] | None = None
    ) -> None:
        self.schema, self._shape, self.robust = schema, model_shape(schema), robust
        self.size = size = math.prod(self._shape)
        fields: Fields = [
            *Search.fields(size),
            *Secants.fields(size),
            *((name, "<f8", (size,)) for name in ("gradient", "with_prior")),
            *((name, "<f8", (size, size)) for name in ("information", "prior_information", "factor")),
            *((name, "<i8", ()) for name in ("stage", "steps", "awaits_information")),
            ("error", "<f8", ()),
            # The state outlasts a change of f, so its size must not depend on that.
            *((name, "<f8", (size,)) for name in ("correction", "held")),
        ]
        self._record = np.zeros((), fields) if state is None else state.view(fields).reshape(())
        self.state = self._record.reshape(1).view(np.uint8)
        self.search, self._secants = Search(self._record), Secants(self._record)
        self.factor: Numbers = self._record["factor"]
        self.information: Numbers = self._record["information"]
        self.correction: Numbers = self._record["correction"]
        self.held: Numbers = self._record["held"]
        self.restart(weights)

    def restart(self, weights: Vector) -> None:
        """Forgets the fit so far, and begins anew at these parameters of the model."""
        outputs, inputs = self._shape
        rows = len(weights) // inputs
        layer = np.column_stack([weights[:-rows].reshape(rows, -1), weights[-rows:]]).astype(np.float64)
        self.start_at((layer if rows == outputs else layer[1:] - layer[0]).ravel())

    def start_at(self, point: Numbers) -> None:
        """Forgets the fit so far, and begins anew at these coefficients."""
        self.state.fill(0)
        self.search.trial[:] = self.search.anchor[:] = point
        self.factor[:] = np.eye(self.size)

    @property
    def has_converged(self) -> bool:
        return bool(self._record["stage"] == _Stage.CONVERGED)

    @property
    def is_checking(self) -> bool:
        """Whether the search has ended, but the `correction` still waits for `defence.pooled_fits`."""
        return bool(self._record["stage"] == _Stage.CHECKING)

    @is_checking.setter
    def is_checking(self, waits: bool) -> None:
        self._record["stage"] = _Stage.CHECKING if waits else _Stage.CONVERGED

    def abandon_check(self) -> None:
        """Returns to the search, so that the next round ends it again."""
        self._record["stage"] = _Stage.WITH_PRIOR

    @property
    def steps(self) -> int:
        """Returns the number of Newton steps so far."""
        return int(self._record["steps"])

    @property
    def awaits_information(self) -> bool:
        """Returns whether `take_information` is due, and not `take_gradient`."""
        return bool(self._record["awaits_information"])

    @property
    def step_length(self) -> float:
        """Returns the distance from the anchor to the trial, in standard errors."""
        whitened = algebra.times(self.factor.T, self.search.trial - self.search.anchor)
        return math.sqrt(algebra.dot(whitened, whitened))

    @property
    def point(self) -> Numbers:
        """Returns the last point that the sites have accepted. Before any, it is the trial."""
        return self.search.anchor if self.steps > 1 else self.search.trial

    def write_weights(self, weights: Vector) -> None:
        """Writes the `point` into the model's parameters, with any `correction`.

        The model has an output for every class. That of the first class gets the weights 0.
        """
        outputs, inputs = self._shape
        layer = np.zeros((len(weights) // inputs, inputs))
        layer[-outputs:] = (self.point + self.correction if self.robust else self.point).reshape(self._shape)
        weights[:] = np.concatenate([layer[:, :-1].ravel(), layer[:, -1]])

    def statement(self, site: SiteModel) -> Numbers:
        """Returns a site's whitened gradient at the trial, and last the shortfall of its likelihood on the way there.

        The shortfall is how far the log-likelihood ends below its tangent at the anchor, divided by the step's length.
        It has the gradient's unit, is never negative, and vanishes with the step, however much the sites differ.
        """
        return self.whitened(*site.gradient(self.search.trial, self.search.anchor))

    def whitened(self, gradient: Numbers, shortfall: float) -> Numbers:
        """Returns the `statement` for sums as `SiteModel.gradient` gives them."""
        length = self.step_length
        return np.append(algebra.whiten(self.factor, gradient), shortfall / length if length else 0.0)

    def take_gradient(self, summed: Numbers, error: float = 0.0) -> bool:
        """Takes the sum of the sites' statements, and returns whether the trial was no worse than the anchor.

        Args:
            error: a bound on the length of the sum's rounding error.
        """
        step, length = self.search.trial - self.search.anchor, self.step_length
        change = algebra.dot(step, self._pull - self.prior * step / 2) - summed[-1] * length
        gradient = algebra.times(self.factor, summed[:-1])
        if self.robust and not self._record["retreats"]:
            # A liar that has lengthened the step has also raised the gain that the anchor's gradient promises. It could
            # so drive an oscillation that grows without limit. Seen from the trial, the same lie shows the overshoot.
            # A liar can also feign one there, so this cuts a step only once.
            pull = gradient - self.prior * (self.search.trial - step / 2)
            change = min(change, algebra.dot(step, pull) + (summed[-1] + _OVERSHOOT) * length)
        if not self.search.accepts(has_fallen=change < -max(_CLOSE, error) * length):
            return False
        self._record["gradient"] = gradient
        self._record["error"] = error
        self._record["awaits_information"] = True
        return True

    def take_information(
        self, information: Numbers, margin: Numbers | None = None, norm: Numbers | None = None
    ) -> None:
        """Takes the sum of the sites' matrices at the anchor, and steps on. An impossible one wastes the iteration.

        Args:
            margin: curvature that the step assumes besides, because the sum may have too little.
            norm: the matrix that whitens the next gradients in place of the sum, because liars can shape the sum.
        """
        self._record["awaits_information"] = False
        if margin is None and not self.robust:  # Masked sums are not blurred, and a liar's gradients prove nothing.
            with np.errstate(all="ignore"):  # False sums may overflow, and then give no step.
                information = self._secants.corrected(self.search.anchor, self._record["gradient"], information)
        assumed = information if margin is None else information + margin
        if (step := self._newton_step(assumed)) is None:
            return
        is_growing = (
            self.robust and (information.diagonal() > _GROWING * self.information.diagonal() + _NEGLIGIBLE).any()
        )
        self.information[:] = information
        self._record["steps"] += 1
        if self._record["stage"] == _Stage.WITH_PRIOR and not self.robust and self._is_within(step, _ROUGHLY):
            self._record["with_prior"], self._record["stage"] = self.search.anchor + step, _Stage.WITHOUT_PRIOR
            if margin is None:  # The rounding of masked sums would look like information.
                self._record["prior_information"] = information
            if (step := self._newton_step(assumed)) is None:
                return
        self.search.advance(step)
        if norm is not None and (factor := damped_factor(norm + np.diag(self.prior))) is not None:
            self.factor[:] = factor
        is_last_stage = self.robust or self._record["stage"] == _Stage.WITHOUT_PRIOR
        close = _CLOSE / 3 if self._secants.are_in_use else _CLOSE
        if is_last_stage and not is_growing and self._is_within(step, _ROBUSTLY if self.robust else close):
            self._finish()

    def undetermined(self, contrasts: Numbers) -> NDArray[np.bool_]:
        """Returns for each column of `contrasts` whether the training rows leave its value open."""
        if (flatness := self._flatness()) is None:
            return np.zeros(contrasts.shape[1], bool)
        found = flatness.undetermined(contrasts)
        if self.robust:
            found |= np.abs(algebra.times(contrasts.T, flatness.step(self.prior * self.search.anchor))) > _HELD_BACK
        return found

    @property
    def prior(self) -> Numbers:
        """Returns the precision of the prior for each coefficient, which is 0 in the second stage."""
        deviations = np.full(self._shape, PRIOR_DEVIATION)
        deviations[:, -1] = INTERCEPT_DEVIATION
        has_prior = self.robust or bool(self._record["stage"] == _Stage.WITH_PRIOR)
        return np.asarray(has_prior / np.square(deviations).ravel())

    def _newton_step(self, information: Numbers) -> Numbers | None:
        if (factor := damped_factor(information + np.diag(self.prior))) is None:
            return None
        step = algebra.solve(factor, self._pull)
        if not np.isfinite(step).all():
            return None
        self.factor[:] = factor
        return step

    @property
    def _pull(self) -> Numbers:
        """Returns the gradient at the anchor, with that of the prior."""
        pull: Numbers = self._record["gradient"] - self.prior * self.search.anchor
        return pull

    def _is_within(self, step: Numbers, tolerance: float) -> bool:
        tolerance = max(tolerance, float(self._record["error"]))
        return algebra.dot(step, self._pull) < tolerance * tolerance

    def _finish(self) -> None:
        end = self.search.trial
        if not self.robust and (flatness := self._flatness()) is not None:
            end += flatness.flat_part(self._record["with_prior"] - end)
        self.search.anchor[:], self._record["stage"] = end, _Stage.CONVERGED

    def _flatness(self) -> Flatness | None:
        information, earlier = self._record["information"], self._record["prior_information"]
        if not self.steps or damped_factor(information) is None:
            return None
        return Flatness(information, earlier if earlier.any() else None)


def fit_in_one_place(
    schema: DataSchema, sites: Sequence[SiteModel], weights: Vector, rounds: int = ROUNDS, *, robust: bool = False
) -> ModelFit:
    """Fits the model to these sites' rows without a network, as honest sites would, and writes it into `weights`."""
    fit = ModelFit(schema, weights, robust=robust)
    for _ in range(rounds):
        if fit.take_gradient(np.sum([fit.statement(site) for site in sites], axis=0)):
            fit.take_information(np.sum([site.information(fit.search.trial) for site in sites], axis=0))
        if fit.has_converged:
            break
    fit.write_weights(weights)
    return fit
