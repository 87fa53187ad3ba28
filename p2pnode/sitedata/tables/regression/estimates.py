"""Turns the fits of a study into its table of estimates, with intervals, p-values and notes."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from itertools import product
from typing import cast

import numpy as np
from scipy import stats

from p2pnode.config.data_schema import DataSchema
from p2pnode.config.newton import regression_of
from p2pnode.outputs.estimates import EstimateJson, FitJson, SiteRowsJson, TermJson, side_of
from p2pnode.outputs.study import GroupJson
from p2pnode.sitedata import study_table
from p2pnode.sitedata.cohort import Cohort
from p2pnode.sitedata.fit_record import Gap, StudyFit, StudyRecord, StudySite
from p2pnode.sitedata.tables.regression.terms import study_terms
from p2pnode.sitedata.tables.regression.undetermined import terms_in_words
from p2pnode.sitedata.tables.rows import target_of
from p2pnode.sitedata.wording import counted, listed
from p2pnode.system.json_text import finite

_CAUSES: dict[Gap, str] = {
    "no contrast": "no site can compare it within its own rows, so it cannot be told from the differences between the "
    "sites. Remedy: ignore the column, or add a site that has both groups",
    "collinear": "within the sites it follows from other terms. Either columns repeat each other, or no site has both "
    "of the groups that it compares. Remedy: ignore one of these columns, or merge categories",
    "separation": "it separates the outcomes, as a category without events does, so its estimate is infinite. Remedy: "
    "merge categories, or ignore the column",
}

_ERRORS = {
    "sandwich": "the counts vary more than a Poisson model expects, so the standard errors are sandwich errors",
    "cluster": "some patients have several rows, so the standard errors are sandwich errors, clustered by patient",
}


class EstimatesTable:
    """Presents the fits of a study."""

    def __init__(self, schema: DataSchema, study: StudyRecord) -> None:
        self._schema, self._study, self._pooled = schema, study, study.fits[0]
        self._is_linear = regression_of(schema) == "linear"
        outputs = target_of(schema).classes[1:] or (target_of(schema).name,)
        self._terms = [
            (index, of, term)
            for index, (of, term) in enumerate(product(outputs, study_terms(schema)))
            if not term.is_of_empty_cells or any(one.cohort.columns[term.place].empty for one in study.sites.values())
        ]

    def terms(self) -> list[TermJson]:
        found: list[TermJson] = []
        for index, of, term in self._terms:
            pooled, *others = (self._estimate(fit, index) for fit in self._study.fits)
            sides = {side_of(one) for one in (pooled, *others)}
            without = {str(fit.without): one for fit, one in zip(self._study.fits[1:], others, strict=True)}
            holds = sides in ({1}, {-1})
            found.append(
                {"term": term.name, "column": term.column.name, "of": of, **pooled, "holds": holds, "without": without}
            )
        return found

    def fits(self) -> list[FitJson]:
        return [
            {
                "without": fit.without,
                "converged": bool(fit.estimates),
                "rounds": fit.rounds,
                "sites": fit.sites,
                "rows": fit.rows,
                "errors": fit.errors,
            }
            for fit in self._study.fits
        ]

    def sites(self) -> list[SiteRowsJson]:
        """Returns the rows of each site that has answered for the pooled fit, and then those of all of them."""
        if not (sites := self._study.sites):
            return []
        groups = study_table.of_testnet(self._schema, {name: site.cohort for name, site in sites.items()})
        members = [*([site] for site in sites.values()), list(sites.values())]
        return [
            self._rows(cast(GroupJson, asdict(group) | {"source": "fitted"}), each)
            for group, each in zip(groups, members, strict=True)
        ]

    def notes(self, f: int) -> list[str]:
        """Returns what a reader must know. `f` is the number of Byzantine members that the network tolerates."""
        notes = [*self._of_fits(), *self._of_rows(), *self._of_gaps()]
        if self._pooled.errors in _ERRORS:
            notes.append(_ERRORS[self._pooled.errors])
        if f > 1:
            notes.append(f"two lying sites can make a finding that holds, although the model tolerates f = {f}")
        return notes

    def _estimate(self, fit: StudyFit, index: int) -> EstimateJson:
        found: EstimateJson = {
            "estimate": None,
            "standard_error": None,
            "interval": None,
            "ratio": None,
            "ratio_interval": None,
            "p_value": None,
            "gap": fit.gaps[index] if fit.rows else "no fit",
        }
        if found["gap"] is not None:
            return found
        distribution = stats.t(fit.freedom) if self._is_linear and fit.errors == "model" else stats.norm
        with np.errstate(all="ignore"):  # A perfect fit has the error 0, and a ratio may be beyond all numbers.
            value, error = np.array([fit.estimates[index], np.sqrt(fit.variances[index])])
            interval = value + np.array([-1, 1]) * distribution.isf(0.025) * error
            found["estimate"], found["standard_error"], found["interval"] = (
                float(value),
                float(error),
                interval.tolist(),
            )
            found["p_value"] = finite(float(2 * distribution.sf(abs(value) / error)))
            if not self._is_linear and np.isfinite(ratios := np.exp([value, *interval])).all():
                found["ratio"], found["ratio_interval"] = float(ratios[0]), ratios[1:].tolist()
        return found

    def _rows(self, group: GroupJson, sites: Sequence[StudySite]) -> SiteRowsJson:
        cohorts, has_period = [site.cohort for site in sites], self._schema.time or self._schema.exposure
        return {
            **group,
            "withheld": sum(site.withheld for site in sites),
            "patients": sum(site.patients for site in sites),
            "events": None if self._is_linear else sum(map(_events, cohorts)),
            "time_at_risk": sum(one.rows * one.columns[-2].mean for one in cohorts) if has_period else None,
        }

    def _of_fits(self) -> Iterator[str]:
        pooled, *others = self._study.fits
        if spoilt := [fit for fit in self._study.fits if fit.outlying]:
            columns = listed([*dict.fromkeys(name for fit in spoilt for name in fit.outlying)])
            yield (
                f"no finding can hold, because these fits have no result: {_names(spoilt)}. Some values of {columns} "
                "lie so far from the others that the fits cannot adjust for the usual ones. Remedy: check the units, "
                "list any code for a missing value under `missing` in the schema, and ignore columns that repeat others"
            )
        if unfinished := [fit for fit in self._study.fits if not (fit.estimates or fit.outlying)]:
            yield (
                f"no finding can hold, because these fits have not converged: {_names(unfinished)}. Remedy: give the "
                "run more --steps, and ignore any column that gives the outcome away. If all fits fail but the one "
                "without a site, that site's answers do not fit together"
            )
        without_rows = [name for name, site in self._study.sites.items() if not site.cohort.rows]
        for fit in self._study.fits if pooled.estimates else ():
            expected = [str(other.without) for other in others] if fit is pooled else pooled.sites
            absent = [name for name in expected if name not in (*fit.sites, *without_rows, fit.without)]
            if fit.estimates and absent:
                which = "the pooled fit" if fit is pooled else f"the fit without {fit.without}"
                yield (
                    f"{which} lacks {', '.join(absent)}, which sent no valid sums for it. Remedy: start all nodes, and "
                    "give the run more steps by `p2pnode members propose HOME --steps +40`"
                )

    def _of_rows(self) -> Iterator[str]:
        sites = self._study.sites
        if total := sum(site.withheld for site in sites.values()):
            parts = (
                f"{site.withheld:,} of {site.withheld + site.cohort.rows:,} at {name}"
                for name, site in sites.items()
                if site.withheld
            )
            yield (
                f"the estimates lack {counted(total, 'row')} in small cells, whose sums could reveal patients: "
                f"{', '.join(parts)}. Each site's own notes name the columns"
            )
        if not self._is_linear and (idle := [name for name, site in sites.items() if _has_one_outcome(site.cohort)]):
            yield f"the rows of {', '.join(idle)} add nothing to the estimates, because they all have the same outcome"

    def _of_gaps(self) -> Iterator[str]:
        where = " in the rows that are not withheld" * any(site.withheld for site in self._study.sites.values())
        for gap, cause in _CAUSES.items() if self._pooled.rows else ():
            if terms := [term for index, _, term in self._terms if self._pooled.gaps[index] == gap]:
                yield f"there is no estimate for {terms_in_words(terms)}{where}: {cause}"


def _names(fits: Sequence[StudyFit]) -> str:
    return ", ".join("all sites" if fit.without is None else f"all but {fit.without}" for fit in fits)


def _events(cohort: Cohort) -> int:
    target = cohort.columns[-1]
    return sum(target.counts[1:]) if target.counts else round(target.mean * cohort.rows)


def _has_one_outcome(cohort: Cohort) -> bool:
    counts = cohort.columns[-1].counts
    return bool(cohort.rows) and (max(counts) == cohort.rows if counts else not _events(cohort))
