"""Takes the real sections of Newton's method through their rounds, on the rows of a logistic regression."""

import numpy as np

from benchmarks.estimates import rounds
from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.regression.model_fit import fit_in_one_place
from p2pnode.sitedata.tables.regression.site_model import SiteModel


def logistic_rows(sizes, effects, *, correlation=0.0, level=0.0, seed=0):
    """Returns each site's inputs and outcomes. Neighbouring columns have this correlation."""
    random, found = np.random.default_rng(seed), []
    for size in sizes:
        x = random.normal(size=(size, len(effects)))
        x[:, 1::2] = correlation * x[:, ::2] + np.sqrt(1 - correlation**2) * x[:, 1::2]
        found.append((x, 1 * (x @ effects + level > random.logistic(size=size))))
    return found


class OfRows:
    def __init__(self, rows, f):
        columns = tuple(Column(name=f"x{index}") for index in range(rows[0][0].shape[1]))
        schema = DataSchema(statistics="agreed", columns=columns, target=Column(name="y", categories=("0", "1")))
        super().__init__(schema, [SiteModel(schema, Scaler.of_schema(schema), x, y) for x, y in rows], f)

    @property
    def effects(self):
        """The coefficients of the columns in the model that a node would save."""
        return self.model.vector[self.fit.size - 1 : -2]

    def errors_from(self, sites):
        """Returns the model's largest distance from the estimate of so many first sites, in its standard errors."""
        pooled = fit_in_one_place(self.schema, self.sites[:sites], np.zeros_like(self.model.vector))
        errors = np.sqrt(np.linalg.inv(pooled.information).diagonal())
        return np.abs((np.append(self.effects, self.model.vector[-1]) - pooled.search.anchor) / errors).max()


class PlainRounds(OfRows, rounds.PlainRounds):
    pass


class MaskedRounds(OfRows, rounds.MaskedRounds):
    pass
