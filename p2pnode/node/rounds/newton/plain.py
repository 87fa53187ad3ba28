"""The section in which each member sends its gradient and its information matrix for the model, without masks."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from statistics import median_low

import numpy as np

from p2pnode.aggregation.reproducible import total
from p2pnode.config.round_settings import Consensus
from p2pnode.defence.common_model import CommonModel
from p2pnode.node.rounds.first_model import first_model
from p2pnode.node.rounds.local_training import LocalTraining
from p2pnode.node.rounds.newton.run import NewtonRun
from p2pnode.node.rounds.newton.section import NewtonSection
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.replica_config import RoundTerms
from p2pnode.node.rounds.sections.section import AgreedRound
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra, matrices
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX
from p2pnode.updates.kernels import ieee_arithmetic
from p2pnode.updates.payload import Claim

_ROUNDING_SHARE = 1e-6
"""The aggregate is computed in float32, so its error is below this share of the sites' distances from it."""


class PlainNewtonSection(NewtonSection):
    """Sends a site's `ModelFit.statement` as an update in float32, and then the triangle of its matrix in float64.

    The network's rule aggregates the statements. They are sums over rows, so with f = 0 each row counts alike.

    With f ≥ 1, a member whose matrix fails the checks of `matrices` counts with zeros. Each site also scales its
    shortfall from its own curvature up to that of all sites, and the median stands for the sum. So liars cannot
    choose that value. Their gradients can still have a good step cut, but only once; see `ModelFit.take_gradient`.

    Args:
        further_bytes: what a subclass sends after the matrix.

    Attributes:
        format: that of the statement.
    """

    def __init__(
        self, run: NewtonRun, model: CommonModel, training: LocalTraining, terms: RoundTerms, further_bytes: int = 0
    ) -> None:
        recipe = replace(terms.recipe, consensus=Consensus("float32", 1.0, 0.0))
        alike = terms.training.model_copy(update={"average_samples": None})
        self._mean = first_model(np.zeros(run.fit.size + 1, np.float32), recipe, alike, terms.f)
        """Its vector is set to zero before each round, and so becomes the round's aggregate."""
        self.format, self._f = self._mean.format, terms.f
        self._of_matrix = slice(self.format.nbytes, self.format.nbytes + 8 * algebra.triangle_size(run.fit.size))
        super().__init__(run, model, training, self._of_matrix.stop + further_bytes)

    @property
    def ceiling(self) -> Numbers | None:
        """Returns the largest matrix that counts in the present round, or None if any does."""
        return matrices.ceiling(self._fit.information, self._f) if self._f else None

    def write(self, slot: Slot, hurry: Callable[[], bool], out: Payload) -> None:
        out.fill(0)
        if self._training.takes_one_step():
            with self._training.learner.computing:
                self._write_sums(out)

    def triangle_in(self, part: Payload) -> Numbers:
        """Returns a view of the matrix in a member's bytes of this section."""
        return part[self._of_matrix].view("<f8")

    def is_valid(self, part: Payload) -> bool:
        return self.format.is_valid(part[: self.format.nbytes]) and matrices.is_bounded(self.triangle_in(part))

    def receive(self, agreed: AgreedRound) -> None:
        self.contributions, parts = {}, agreed.parts(self)
        members = self._mean.counted({member: self.format.claim(part) for member, part in parts.items()})
        if agreed.idle or not members:
            return
        fit, updates = self._fit, {member: parts[member][: self.format.nbytes] for member in members}
        stated = {member: algebra.symmetric(self.triangle_in(parts[member])) for member in members}
        with ieee_arithmetic():
            ceiling = self.ceiling
            refused = [] if ceiling is None else [one for one in members if not matrices.passes(stated[one], ceiling)]
            for member in refused:
                updates[member] = self._encode(np.zeros(self.format.length), self.format.claim(updates[member]))
                stated[member].fill(0)
            self._advance({member: parts[member] for member in members}, updates, np.array([*stated.values()]))
            fit.write_weights(self._model.vector)
        for member in self.contributions.keys() & refused:
            self.contributions[member] = self.contributions[member]._replace(share=0.0)

    def _advance(self, parts: Mapping[PeerId, Payload], updates: Mapping[PeerId, Payload], stated: Numbers) -> None:
        """Takes the bytes, the statements and the matrices of the members that count, each in the same order."""
        fit = self._fit
        if fit.take_gradient(*self._aggregate(updates)):
            norm = matrices.robust_sum(stated, fit.factor, self._f) if self._f else None
            fit.take_information(total(stated), norm=norm)

    def _write_sums(self, out: Payload) -> None:
        """Writes this site's statement and its matrix."""
        fit, site, trial, anchor = self._fit, self._run.site_model, self._fit.search.trial, self._fit.search.anchor
        (gradient, shortfall), information = site.gradient(trial, anchor), site.information(trial)
        if (ceiling := self.ceiling) is not None:
            gradient, information = matrices.lowered(gradient, information, ceiling)
            step = trial - anchor
            whole, own = (float(step @ matrix @ step) for matrix in (fit.information, site.information(anchor)))
            shortfall = shortfall * whole / own if own > 0 else 0.0
        self._encode(fit.whitened(gradient, shortfall), Claim(), out[: self.format.nbytes])
        self.triangle_in(out)[:] = algebra.triangle(information)

    def _aggregate(self, updates: Mapping[PeerId, Payload]) -> tuple[Numbers, float]:
        """Returns what stands for the sum of these statements, and a bound on its rounding error."""
        self._mean.vector.fill(0)
        self.contributions = self._mean.advance(0, updates)
        summed = len(updates) * self._mean.vector.astype(np.float64)
        if self._f:
            summed[-1] = median_low(float(self.format.decode(update)[-1]) for update in updates.values())
        distance = sorted(one.distance for one in self.contributions.values())[-1 - self._f]
        return summed, _ROUNDING_SHARE * len(updates) * distance

    def _encode(self, statement: Numbers, claim: Claim, out: Payload | None = None) -> Payload:
        return self.format.encode(statement.clip(-MAGNITUDE_MAX, MAGNITUDE_MAX).astype(np.float32), claim, out)
