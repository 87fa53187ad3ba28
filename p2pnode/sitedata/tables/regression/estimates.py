"""Turns the fits of a study into its table of estimates, with intervals, p-values and notes."""

from collections.abc import Sequence
from dataclasses import asdict
from itertools import product
from typing import cast

import numpy as np
from scipy.special import stdtr, stdtrit

from p2pnode.config.data_schema import DataSchema
from p2pnode.config.newton import regression_of
from p2pnode.outputs.estimates import MOVE_MIN, EstimateJson, FitJson, SiteRowsJson, TermJson, move_of, side_of
from p2pnode.outputs.study import GroupJson
from p2pnode.sitedata import study_table
from p2pnode.sitedata.fit_record import StudyFit, StudyRecord, StudySite
from p2pnode.sitedata.tables.regression import study_notes
from p2pnode.sitedata.tables.regression.agreement import has_term
from p2pnode.sitedata.tables.regression.terms import Term, study_terms
from p2pnode.sitedata.tables.rows import target_of
from p2pnode.sitedata.wording import listed
from p2pnode.system.json_text import finite


class EstimatesTable:
    """Presents the fits of a study."""

    def __init__(self, schema: DataSchema, study: StudyRecord) -> None:
        self._schema, self._study = schema, study
        self._is_linear = regression_of(schema) == "linear"
        outputs = target_of(schema).classes[1:] or (target_of(schema).name,)
        self._terms = [
            (index, of, term)
            for index, (of, term) in enumerate(product(outputs, study_terms(schema)))
            if any(has_term(study, fit, index, term) for fit in study.fits)
        ]

    def terms(self) -> list[TermJson]:
        found: list[TermJson] = []
        for index, of, term in self._terms:
            pooled, *others = (self._estimate(fit, index) for fit in self._study.fits)
            sides = {side_of(one) for one in (pooled, *others)}
            without = {str(fit.without): one for fit, one in zip(self._study.fits[1:], others, strict=True)}
            safe = _hull(others)
            found.append(
                {
                    "term": term.name,
                    "column": term.column.name,
                    "of": of,
                    **pooled,
                    "holds": sides in ({1}, {-1}),
                    "without": without,
                    "safe_interval": safe,
                    "safe_ratio_interval": None if safe is None else self._ratios(safe),
                    "moves_without": [site for site, one in without.items() if move_of(pooled, one) > MOVE_MIN],
                }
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
        study, terms = self._study, {index: term for index, _, term in self._terms}
        notes = [
            *study_notes.of_failed_fits(study),
            *study_notes.of_absent_sites(study),
            *study_notes.of_rows(study, is_linear=self._is_linear),
            *study_notes.of_gaps(study, terms),
            *study_notes.of_safe_intervals(study, terms),
            *study_notes.of_moves(self.terms(), is_linear=self._is_linear),
            *study_notes.of_errors(study),
        ]
        if filled := [*{term.column.name: 0 for term in terms.values() if self._has_empty_cells(term)}]:
            notes.append(
                f"some sites state empty cells in {listed(filled)}. Releases before 2.0.0 filled them in, which can "
                "give false findings. Remedy: if such a release ran this study, run it again"
            )
        if f > 1:
            notes.append(f"two lying sites can make a finding that holds, although the model tolerates f = {f}")
        return notes

    def _has_empty_cells(self, term: Term) -> bool:
        cohorts = (site.cohort for site in self._study.sites.values())
        return term.column.can_be_missing and any(cohort.columns[term.place].empty for cohort in cohorts)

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
        freedom = fit.freedom if self._is_linear and fit.errors == "model" else np.inf  # the normal distribution
        with np.errstate(all="ignore"):  # A perfect fit has the error 0.
            value, error = np.array([fit.estimates[index], np.sqrt(fit.variances[index])])
            interval = value + np.array([-1, 1]) * stdtrit(freedom, 0.975) * error
            found["estimate"], found["standard_error"], found["interval"] = (
                float(value),
                float(error),
                interval.tolist(),
            )
            found["p_value"] = finite(float(2 * stdtr(freedom, -abs(value) / error)))
        if ratios := self._ratios([value, *interval]):
            found["ratio"], found["ratio_interval"] = ratios[0], ratios[1:]
        return found

    def _ratios(self, values: Sequence[float]) -> list[float] | None:
        """Returns None for a linear regression, and if a ratio is beyond all numbers."""
        with np.errstate(all="ignore"):
            ratios = np.exp(values)
        return None if self._is_linear or not np.isfinite(ratios).all() else [*map(float, ratios)]

    def _rows(self, group: GroupJson, sites: Sequence[StudySite]) -> SiteRowsJson:
        cohorts, has_period = [site.cohort for site in sites], self._schema.time or self._schema.exposure
        return {
            **group,
            "withheld": sum(site.withheld for site in sites),
            "incomplete": sum(site.incomplete for site in sites),
            "in_doubt": sum(site.in_doubt for site in sites),
            "patients": sum(site.patients for site in sites),
            "events": None if self._is_linear else sum(map(study_notes.events_of, cohorts)),
            "time_at_risk": sum(one.rows * one.columns[-2].mean for one in cohorts) if has_period else None,
        }


def _hull(estimates: Sequence[EstimateJson]) -> list[float] | None:
    """Returns the shortest interval that contains the intervals of all these estimates, or None if one has none.

    The fit without an estimate may be the honest one. A liar would then have set all the remaining intervals.
    """
    intervals = [one["interval"] for one in estimates if one["interval"] is not None]
    if not intervals or len(intervals) < len(estimates):
        return None
    return [min(low for low, _ in intervals), max(high for _, high in intervals)]
