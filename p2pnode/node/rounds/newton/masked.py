"""The section in which the members add up their gradients and information matrices under masks.

Masks hide one vector a round, and bound its length. So gradients and matrices take turns: in one vector, a liar could
spend the matrix's length on its gradient. Both are whitened by the last matrix. They then have entries of similar size,
and each turn resolves directions that the rounding of the last one has hidden.

Nobody can check a single masked matrix. With f ≥ 1, a step therefore assumes a share of the last matrix besides, which
limits how fast a liar can lower the curvature. A liar can raise it in one direction by the length of an honest vector.
Whitened matrices are near multiples of the identity, so a site sends that multiple as one entry, which keeps its vector
short. If the sites' matrices differ much, a liar still has the room to slow the fit. A `Ridge` keeps it from enlarging
that room in each step.
"""

import math
from collections.abc import Callable

import numpy as np

from p2pnode.config.data_schema import DataSchema
from p2pnode.config.newton import coefficients_of
from p2pnode.defence.common_model import CommonModel
from p2pnode.masking.opening import Sum
from p2pnode.masking.scheme import USUAL_ENTRY
from p2pnode.node.rounds.local_training import LocalTraining
from p2pnode.node.rounds.masked.updates import UNKNOWN, MaskedUpdates
from p2pnode.node.rounds.newton.run import NewtonRun
from p2pnode.node.rounds.newton.section import NewtonSection
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.sections.section import AgreedRound, Arrays
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.plan import Plan
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra, matrices
from p2pnode.sitedata.tables.regression.defence.false_curvature import Ridge
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX
from p2pnode.updates.kernels import ieee_arithmetic
from p2pnode.updates.payload import Claim

_LENGTH_MIN = 2**16
"""A masked vector is padded to this length. Its integers grow with the length's root, so the sum gets five digits."""

_ASSUMED_SHARE = 0.25


def masked_length(schema: DataSchema) -> int:
    """Returns the number of entries in a masked vector of a network with this schema."""
    return max(_LENGTH_MIN, algebra.triangle_size(coefficients_of(schema)) + 1)


class MaskedNewtonSection(NewtonSection):
    """Masks a site's `ModelFit.statement` or its matrix, whichever the fit awaits.

    The lengths of both change by orders of magnitude on the way. A round whose bound turns out not to suit them only
    measures them, and is repeated once with a bound that does.
    """

    def __init__(self, run: NewtonRun, model: CommonModel, training: LocalTraining, masked: MaskedUpdates) -> None:
        super().__init__(run, model, training, masked.nbytes)
        self._masked, self._scheme = masked, masked.member.scheme
        self._bounds, self._is_repeat = np.zeros(2), np.zeros(1, np.uint8)
        """The bound of the next statement, and that of the next matrix."""
        self._in_triangle = algebra.triangle(np.where(np.eye(run.fit.size), 1.0, math.sqrt(2)))
        """With these factors, a triangle is as long as its whole matrix."""
        self._ridge = Ridge(self._scheme.f) if run.fit.robust else None
        self._defence = {} if self._ridge is None else {"ridge": self._ridge.state}

    def write(self, slot: Slot, hurry: Callable[[], bool], out: Payload) -> None:
        vector = np.zeros(self._scheme.length, np.float32)
        if takes_step := self._training.takes_one_step():
            with self._training.learner.computing:
                values = self._own_values()
            vector[: len(values)] = values.clip(-MAGNITUDE_MAX, MAGNITUDE_MAX)
        self._masked.take(slot.step, vector, Claim(int(takes_step)), out)

    def is_valid(self, part: Payload) -> bool:
        return self._masked.is_valid(part)

    def receive(self, agreed: AgreedRound) -> None:
        self.contributions = {}
        if agreed.idle or (opened := self._masked.opened) is None:
            return
        self.contributions = dict.fromkeys(opened.members, UNKNOWN)
        bound, suitable = float(self._masked.bound[0]), opened.total.next_bound(opened.total.median)
        self._bounds[int(self._fit.awaits_information)] = suitable
        # With f = 0 no vector may be clipped. With f ≥ 1 the bound is a liar's room, so it must stay near the median.
        suits = 0.52 * suitable <= bound <= (2 if self._scheme.f else 8) * suitable
        self._is_repeat[0] = not (bound and (suits or self._is_repeat[0]))
        if not self._is_repeat[0]:
            with ieee_arithmetic():
                self._take(opened.total, bound)
                self._fit.write_weights(self._model.vector)
        self._masked.bound[0] = self._bounds[int(self._fit.awaits_information)]

    def common_state(self) -> Arrays:
        bounds = {"bound": self._masked.bound.view(np.uint8), "newton_bounds": self._bounds.view(np.uint8)}
        return super().common_state() | bounds | {"newton_repeat": self._is_repeat}

    def planned(self, plan: Plan) -> Plan:
        return self._masked.planned(plan)

    @property
    def least_summed(self) -> int:
        return self._scheme.least_summed

    def entries_of(self, information: Numbers) -> Numbers:
        """Returns the triangle of the whitened matrix less its mean eigenvalue, and last that mean."""
        shape, mean = matrices.shape_of(information, self._fit.factor)
        if self._ridge is not None and self._fit.steps:
            shape = _congruent(algebra.whiten(self._ridge.added_to(self._fit.factor), self._fit.factor), shape)
        return np.append(algebra.triangle(shape) * self._in_triangle, mean)

    def _own_values(self) -> Numbers:
        fit, site = self._fit, self._run.site_model
        return self.entries_of(site.information(fit.search.trial)) if fit.awaits_information else fit.statement(site)

    def _take(self, opened: Sum, bound: float) -> None:
        fit, radius = self._fit, self._scheme.radius
        unit = bound / (radius - radius // USUAL_ENTRY)
        # Rounding gives each entry of each vector an error whose standard deviation is below half a unit.
        error = unit * math.sqrt(opened.count * (fit.size + 1))
        if not fit.awaits_information:
            fit.take_gradient(unit * opened.integers[: fit.size + 1].astype(np.float64), error)
            return
        entries, identity = unit * opened.integers[: len(self._in_triangle) + 1].astype(np.float64), np.eye(fit.size)
        factor, last = fit.factor, identity
        if self._ridge is not None and fit.steps:
            factor = self._ridge.added_to(fit.factor)
            last = _congruent(algebra.whiten(factor, fit.factor), identity)
            self._ridge.follow(opened.median)
        elif self._ridge is not None:
            self._ridge.begin(opened.median)
        whitened = algebra.symmetric(entries[:-1] / self._in_triangle) + entries[-1] * last
        while algebra.cholesky(whitened + error * identity) is None:
            error *= 2
        # Before the first step there is no last matrix, so the margin covers all that liars can have subtracted.
        margin = _ASSUMED_SHARE * bool(self._scheme.f) if fit.steps else self._scheme.f * math.sqrt(2) * bound
        fit.take_information(_congruent(factor, whitened + error * identity), _congruent(fit.factor, margin * identity))


def _congruent(factor: Numbers, matrix: Numbers) -> Numbers:
    """Returns FMFᵀ. With a Cholesky factor F, that is the matrix of which M is the whitened form."""
    with np.errstate(all="ignore"):  # The fit refuses a matrix that a liar has raised until it overflows.
        return algebra.symmetric(algebra.triangle(algebra.times(factor, algebra.times(factor, matrix).T)))
