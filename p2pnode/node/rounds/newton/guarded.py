"""The section of the model without masks, in a network that also guards single terms against liars."""

import math
from collections.abc import Mapping
from weakref import WeakKeyDictionary

import numpy as np

from p2pnode.defence.common_model import CommonModel
from p2pnode.node.rounds.local_training import LocalTraining
from p2pnode.node.rounds.newton.plain import PlainNewtonSection
from p2pnode.node.rounds.newton.run import NewtonRun
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.replica_config import RoundTerms
from p2pnode.protocols.header import PeerId
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression.defence import clear_effects, term_pulls
from p2pnode.sitedata.tables.regression.defence.pooled_fits import PooledFits
from p2pnode.sitedata.tables.regression.site_model import SiteModel
from p2pnode.sitedata.tables.regression.terms import effect_contrasts
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX

_UNLOWERED = 1e30
"""The ceiling while the fit is checked. No honest matrix reaches it, but one that no rows can have is still refused."""


class GuardedNewtonSection(PlainNewtonSection):
    """Adds the defences of `regression.defence`. It is for f ≥ 1.

    After its matrix, a site sends in float32 the effects that its own rows show, and its statements for the pooled
    fits. These are zeros unless the fit `is_checking`.
    """

    def __init__(self, run: NewtonRun, model: CommonModel, training: LocalTraining, terms: RoundTerms) -> None:
        self._contrasts = effect_contrasts(run.fit.schema)
        self._pooled = PooledFits(run.fit.schema, len(terms.names), terms.f)
        self._own_effects = WeakKeyDictionary[SiteModel, Numbers]()
        self._further_bytes = 4 * (self._contrasts.shape[1] + math.prod(self._pooled.shape))
        super().__init__(run, model, training, terms, self._further_bytes)
        self._shown = np.zeros((len(terms.names), self._contrasts.shape[1]))
        """The effects that each member has stated last. They also count in a round that lacks the member."""
        self._has_shown = np.zeros(len(terms.names), np.uint8)
        self._defence = {"pooled": self._pooled.state, "shown": self._shown.reshape(-1).view(np.uint8)}
        self._defence["has_shown"] = self._has_shown

    @property
    def ceiling(self) -> Numbers | None:
        return _UNLOWERED * np.eye(self._fit.size) if self._fit.is_checking else super().ceiling

    def shown_in(self, part: Payload) -> Numbers:
        """Returns a view of the effects that a member's own rows show; see `clear_effects`."""
        return self._further_in(part)[: self._contrasts.shape[1]]

    def pooled_in(self, part: Payload) -> Numbers:
        """Returns a view of a member's `PooledFits.statements`."""
        return self._further_in(part)[self._contrasts.shape[1] :].reshape(self._pooled.shape)

    def is_valid(self, part: Payload) -> bool:
        return super().is_valid(part) and bool((np.abs(self._further_in(part)) <= MAGNITUDE_MAX).all())

    def _further_in(self, part: Payload) -> Numbers:
        return part[len(part) - self._further_bytes :].view("<f4")

    def _write_sums(self, out: Payload) -> None:
        super()._write_sums(out)
        if (site := self._run.site_model) not in self._own_effects:
            self._own_effects[site] = clear_effects.shown_by(site, self._fit.schema, self._contrasts)
        self.shown_in(out)[:] = self._own_effects[site].clip(-MAGNITUDE_MAX, MAGNITUDE_MAX)
        if self._fit.is_checking:
            self.pooled_in(out)[:] = self._pooled.statements(site).clip(-MAGNITUDE_MAX, MAGNITUDE_MAX)

    def _advance(self, parts: Mapping[PeerId, Payload], updates: Mapping[PeerId, Payload], stated: Numbers) -> None:
        fit, (shortened, factors) = self._fit, self._shortened(updates)
        if fit.is_checking:
            self._aggregate(shortened)  # This only sets the contributions, which list the members that do not abstain.
            matrix_of = dict(zip(parts, stated, strict=True))
            sums = {int(one): (self.pooled_in(parts[one]), matrix_of[one]) for one in self.contributions}
            self._pooled.receive(fit.point, sums)
        else:
            super()._advance(parts, shortened, stated)
            self._pooled.forget()
        for member in self.contributions:
            self._shown[member], self._has_shown[member] = self.shown_in(parts[member]), 1
        shown = self._shown[self._has_shown > 0]
        is_open = clear_effects.keep_signs(fit, self._contrasts, shown, self._pooled, self._f)
        if fit.is_checking:
            fit.is_checking = is_open
        elif fit.has_converged and is_open and self._pooled.shape[0]:
            self._pooled.begin(fit.point, self.contributions.keys())
            fit.is_checking = True
        for member, used in self.contributions.items():
            self.contributions[member] = used._replace(share=used.share and used.share * factors[member])

    def _shortened(self, updates: Mapping[PeerId, Payload]) -> tuple[dict[PeerId, Payload], dict[PeerId, float]]:
        """Returns the updates, none of which pulls too hard on a term, and the factors of their gradients."""
        statements = np.array([self.format.decode(update) for update in updates.values()], np.float64)
        factors = term_pulls.shortening(statements[:, :-1], self._fit.factor, self._contrasts, self._f)
        statements[:, :-1] *= factors[:, None]
        shortened = map(self._encode, statements, map(self.format.claim, updates.values()))
        return dict(zip(updates, shortened, strict=True)), dict(zip(updates, factors.tolist(), strict=True))
