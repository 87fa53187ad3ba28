"""Scores a table's predictions by the measure that suits its outcome."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pnode.config.data_schema import DataSchema
from p2pnode.sitedata.evaluation import measures
from p2pnode.sitedata.evaluation.comparison import Scores
from p2pnode.sitedata.evaluation.concordance import Pairs
from p2pnode.sitedata.evaluation.measures import Calibration, Estimate
from p2pnode.sitedata.evaluation.near_ties import merge_near_ties
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.outcomes import exposures


def scores_of(schema: DataSchema, predictions: Numbers, outcome: Numbers, patients: Numbers | None = None) -> Scores:
    """The scores of `TableModel.predict`. `outcome` has the columns of a loaded row after its features."""
    if schema.loss == "cox":
        times = merge_near_ties(outcome[:, 0])
        return SurvivalScores.of(Pairs.of(predictions[:, 0], times, outcome[:, 1] > 0), patients)
    if schema.loss == "poisson":
        exposure = exposures(outcome, schema)
        return CountScores.of(predictions * exposure[:, None], outcome[:, -1], exposure, patients)
    return Scores.of_outputs(predictions, outcome[:, -1], patients)


@dataclass(frozen=True, eq=False, kw_only=True)
class SurvivalScores(Scores):
    """A row's value is the C-index plus the row's influence on it. So means and intervals are those of the C-index.

    There is no calibration, as a hazard ratio is no risk that could be compared with a share of events.
    """

    pairs: Pairs

    @classmethod
    def of(cls, pairs: Pairs, patients: Numbers | None) -> SurvivalScores:
        c_index = pairs.c_index()
        assert c_index.influence is not None
        return cls("C-index", c_index.value + c_index.influence, patients=patients, pairs=pairs)

    @property
    def error(self) -> Estimate:
        return Estimate.mean(1 - self.values)

    @classmethod
    def together(cls, sites: Sequence[SurvivalScores]) -> SurvivalScores:
        return cls.of(Pairs.of_strata([site.pairs for site in sites]), cls.patients_of(sites))


@dataclass(frozen=True, eq=False, kw_only=True)
class CountScores(Scores):
    """A row's value is its Poisson deviance. The absolute error would favour a model that predicts rare counts as 0."""

    exposure: Numbers

    @classmethod
    def of(cls, expected: Numbers, counts: Numbers, exposure: Numbers, patients: Numbers | None) -> CountScores:
        deviances = _deviances(expected[:, 0], counts)
        return cls("deviance", deviances, None, expected, counts, patients, exposure=exposure)

    @property
    def estimates(self) -> dict[str, Estimate]:
        return {}

    @property
    def guessing(self) -> float:
        """The deviance of giving all rows their mean rate."""
        assert self.truth is not None
        return float(_deviances(self.exposure * self.truth.sum() / self.exposure.sum(), self.truth).mean())

    def calibration(self, classes: tuple[str, ...]) -> Calibration:
        assert self.outputs is not None
        assert self.truth is not None
        return measures.calibration(self.outputs, self.truth, classes, self.patients, of_counts=True)

    @classmethod
    def together(cls, sites: Sequence[CountScores]) -> CountScores:
        expected, counts, exposure = (
            np.concatenate([getattr(site, name) for site in sites]) for name in ("outputs", "truth", "exposure")
        )
        return cls.of(expected, counts, exposure, cls.patients_of(sites))


def _deviances(expected: Numbers, counts: Numbers) -> Numbers:
    from scipy.special import kl_div

    return np.asarray(2 * kl_div(counts, expected))
