"""Draws studies whose honest sites differ in size, level and covariates, and computes what these sites show."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import count

import numpy as np

from benchmarks.estimates.in_process import scaler_of
from benchmarks.estimates.tables import KINDS, Table, outcome_of, table_of
from p2pnode.config.newton import CELL_PATIENTS_MIN, coefficients_of, model_shape
from p2pnode.sitedata.statistics import Numbers, Scaler
from p2pnode.sitedata.tables.regression.likelihoods import Fitted
from p2pnode.sitedata.tables.regression.model_fit import fit_in_one_place
from p2pnode.sitedata.tables.regression.site_model import Blur, SiteModel
from p2pnode.sitedata.tables.regression.small_cells import Patients
from p2pnode.sitedata.tables.regression.terms import Term, contrasts, model_terms
from p2pnode.sitedata.tables.rows import features, labels

CLEAR = 4.0
"""An effect is clear if it is beyond so many standard errors, on one side, at each site and in their pooled fit."""


@dataclass(frozen=True, eq=False)
class Effects:
    """The maximum likelihood estimate of each term and its standard error, in the columns' own units."""

    values: Numbers
    errors: Numbers

    @classmethod
    def of(cls, table: Table, scaler: Scaler) -> Effects:
        schema, sites = table.schema, [site.without_blur() for site in site_models(table, scaler)]
        fit = fit_in_one_place(schema, sites, np.zeros(coefficients_of(schema), np.float32))
        of_terms = _in_own_units(table, scaler)
        variances = np.square(np.linalg.solve(fit.factor, of_terms)).sum(axis=0)
        if table.kind == "linear":
            rows = [len(one.rows) for one in table.of_sites() if len(one.rows)]
            variances *= np.average([site.dispersion(fit.point) for site in sites], weights=rows)
        return cls(fit.point @ of_terms, np.sqrt(variances))

    @property
    def signs(self) -> Numbers:
        """Returns the sign of each effect that is beyond `CLEAR` standard errors, and 0 for the others."""
        return np.asarray(np.sign(self.values) * (np.abs(self.values) > CLEAR * self.errors))


@dataclass(frozen=True, eq=False)
class UnlikeSites:
    """A study of honest sites. A liar takes the place of the last one.

    Args:
        others: the pooled fit of all sites but the last.
        signs: of each effect that is clear among these sites, and 0 for any other.
    """

    table: Table
    others: Effects
    signs: Numbers


class _RememberingSite(SiteModel):
    """Evaluates its likelihood only once at each point, which halves the time of a search."""

    @cached_property
    def _known(self) -> dict[bytes, Fitted]:
        return {}

    def _at(self, point: Numbers) -> Fitted:
        if (key := point.tobytes()) not in self._known:
            self._known[key] = super()._at(point)
        return self._known[key]


def draw(seed: int, members_min: int = 4) -> UnlikeSites:
    """Draws a study of up to six sites with at least one clear effect. The kinds of regression take turns."""
    for attempt in count():
        table = _table(
            np.random.default_rng([94, seed, attempt]), f"seed {seed}", KINDS[seed % len(KINDS)], members_min
        )
        others, scaler = table.only(table.sites < table.sites.max()), scaler_of(table)
        pooled = Effects.of(others, scaler)
        signs = pooled.signs
        for site in others.of_sites():
            signs = signs * (Effects.of(site, scaler).signs == signs) if signs.any() else signs
        if signs.any():
            return UnlikeSites(table, pooled, signs)
    raise AssertionError


def site_models(table: Table, scaler: Scaler) -> list[SiteModel]:
    """Returns the likelihood of each site that has rows, as a node without masks builds it."""
    return [site_model(one.rows, table, scaler) for one in table.of_sites() if len(one.rows)]


def site_model(rows: Numbers, table: Table, scaler: Scaler) -> SiteModel:
    inputs = features(rows, table.schema, scaler)
    blur = Blur.of(table.schema, rows, Patients.of(None, len(rows), CELL_PATIENTS_MIN), inputs)
    return _RememberingSite(table.schema, scaler, inputs, labels(rows, table.schema, scaler), blur)


def terms_of(table: Table, scaler: Scaler) -> Sequence[Term]:
    """Returns the terms of one of the model's outputs, in the order of `Effects`."""
    return [term for term in model_terms(table.schema, scaler) if term.input is not None]


def effects_of(weights: np.ndarray, table: Table, scaler: Scaler) -> Numbers:
    """Returns the effects of a model with these parameters, in the order and the units of `Effects`."""
    outputs, inputs = model_shape(table.schema)
    rows = len(weights) // inputs
    layer = np.column_stack([weights[:-rows].reshape(rows, -1), weights[-rows:]])[-outputs:]
    return np.asarray(layer.ravel() @ _in_own_units(table, scaler))


def _in_own_units(table: Table, scaler: Scaler) -> Numbers:
    terms, outputs = [*terms_of(table, scaler)], model_shape(table.schema)[0]
    unit = scaler.scale[-1] if table.kind == "linear" else 1.0
    return np.asarray(contrasts(table.schema, terms, outputs) * np.tile([unit / one.scale for one in terms], outputs))


def _table(random: np.random.Generator, name: str, kind: str, members_min: int) -> Table:
    """The first column has one effect at all sites, which the smallest just shows. The others' effects may differ.

    Some tables have few rows and many categories, so that their matrices are blurred. In some, the sites' levels oppose
    their means of the first column, up to Simpson's paradox.
    """
    members = max(members_min, int(random.choice([4, 4, 5, 6])))
    is_sparse, confounding = random.random() < 0.15, random.choice([0, 0, 1])
    sizes = np.where(is_sparse, 200, 3000 / random.choice([1.5, 4, 15]) ** random.random(members)).astype(int)
    sites, levels = np.repeat(np.arange(members), sizes), random.normal(0, random.choice([0, 0.7, 1.5]), members)
    shift, correlation = random.choice([0, 0.3, 1]), random.choice([0, 0.3, 0.7])
    spread, disagreement, common = random.choice([0, 0.3]), random.choice([0, 0, 0.3]), random.normal(size=len(sites))
    predictor, columns = levels[sites] + random.choice([0, -1.5]), dict[str, np.ndarray]()
    for index in range(random.integers(2, 6)):
        values = np.sqrt(correlation) * common + np.sqrt(1 - correlation) * random.normal(size=len(sites))
        means = random.normal(0, shift, members)[sites]
        values = values * random.lognormal(0, spread, members)[sites] + means
        least = random.choice([-1, 1]) * random.uniform(5, 25) / np.sqrt(sizes[:-1].min())
        effects = random.normal(random.normal(0, 0.4), disagreement, members)[sites] if index else least
        if not index:
            predictor = predictor - confounding * random.uniform(1, 4) * least * means
        if random.random() < 0.25 or (is_sparse and index):
            shares = [0.15, 0.4, 0.75] if is_sparse else [0.4, 0.75][: random.integers(1, 3)]
            values = np.searchsorted(np.quantile(values, shares), values).astype(np.int64)
            effects = effects * 1.5
        columns[f"x{index}"], predictor = values, predictor + effects * (values - values.mean())
    return table_of(name, kind, sites, columns, outcome_of(kind, predictor, random, visits=1000))
