"""The section in which each member sends its gradient and its information matrix for the model, without masks."""

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from p2pnode.aggregation.reproducible import total
from p2pnode.config.round_settings import Consensus
from p2pnode.node.rounds.first_model import first_model
from p2pnode.node.rounds.local_training import LocalTraining
from p2pnode.node.rounds.newton.section import NewtonSection
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.replica_config import RoundTerms
from p2pnode.node.rounds.sections.section import AgreedRound
from p2pnode.protocols.header import Slot
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra, matrices
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX
from p2pnode.updates.common_model import CommonModel
from p2pnode.updates.kernels import ieee_arithmetic
from p2pnode.updates.payload import Claim

if TYPE_CHECKING:
    from p2pnode.node.rounds.newton.run import NewtonRun

_ROUNDING_SHARE = 1e-6
"""The aggregate is computed in float32, so its error is below this share of the sites' distances from it."""


class PlainNewtonSection(NewtonSection):
    """Sends a site's `ModelFit.statement` as an update in float32, and then the triangle of its matrix in float64.

    The network's rule aggregates the statements. They are sums over rows, so with f = 0 each row counts alike.

    Attributes:
        format: that of the statement.
    """

    def __init__(self, run: "NewtonRun", model: CommonModel, training: LocalTraining, terms: RoundTerms) -> None:
        recipe = replace(terms.recipe, consensus=Consensus("float32", 1.0, 0.0, run.genesis.revision))
        alike = terms.training.model_copy(update={"average_samples": None})
        self._mean = first_model(np.zeros(run.fit.size + 1, np.float32), recipe, alike, terms.f)
        """Its vector is set to zero before each round, and so becomes the round's aggregate."""
        self.format, self._f = self._mean.format, terms.f
        super().__init__(run, model, training, self.format.nbytes + 8 * algebra.triangle_size(run.fit.size))

    def write(self, slot: Slot, hurry: Callable[[], bool], out: Payload) -> None:
        out.fill(0)
        if self._training.takes_one_step():
            with self._training.learner.computing:
                site = self._run.site_model
                self._encode(self._fit.statement(site), Claim(), out[: self.format.nbytes])
                self.triangle_in(out)[:] = algebra.triangle(site.information(self._fit.search.trial))

    def triangle_in(self, part: Payload) -> Numbers:
        """Returns a view of the matrix in a member's bytes of this section."""
        return part[self.format.nbytes :].view("<f8")

    def is_valid(self, part: Payload) -> bool:
        return self.format.is_valid(part[: self.format.nbytes]) and matrices.is_bounded(self.triangle_in(part))

    def receive(self, agreed: AgreedRound) -> None:
        self.contributions, parts = {}, agreed.parts(self)
        members = self._mean.counted({member: self.format.claim(part) for member, part in parts.items()})
        if agreed.idle or not members:
            return
        with ieee_arithmetic():
            stated = np.array([self.triangle_in(parts[member]) for member in members])
            weights = dict(zip(members, matrices.site_weights(stated, self._f).tolist(), strict=True))
            self._mean.vector.fill(0)
            used = self._mean.advance(0, {member: self._weighted(parts[member], weights[member]) for member in members})
            distance = sorted(one.distance for one in used.values())[-1 - self._f]
            summed = len(members) * self._mean.vector.astype(np.float64)
            if self._fit.take_gradient(summed, _ROUNDING_SHARE * len(members) * distance):
                weighted = stated * np.array([*weights.values()])[:, None]
                self._fit.take_information(algebra.symmetric(total(weighted)))
            self._fit.write_weights(self._model.vector)
        for member, one in used.items():
            self.contributions[member] = one._replace(share=one.share and one.share * weights[member])

    def _weighted(self, part: Payload, weight: float) -> Payload:
        update = part[: self.format.nbytes]
        return self._encode(weight * self.format.decode(update).astype(np.float64), self.format.claim(update))

    def _encode(self, statement: Numbers, claim: Claim, out: Payload | None = None) -> Payload:
        return self.format.encode(statement.clip(-MAGNITUDE_MAX, MAGNITUDE_MAX).astype(np.float32), claim, out)
