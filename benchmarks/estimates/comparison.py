"""Compares the results of a run with the libraries' on the same rows and terms."""

import math
from collections.abc import Iterator
from dataclasses import astuple, dataclass, field
from itertools import product

import numpy as np

from benchmarks.estimates.in_process import Results
from benchmarks.estimates.libraries import Reference, references
from benchmarks.estimates.tables import Table
from p2pnode.config.newton import ROUNDS
from p2pnode.sitedata.statistics import Numbers, Scaler
from p2pnode.sitedata.tables.regression.sendable import sendable_rows
from p2pnode.sitedata.tables.regression.small_cells import Mask
from p2pnode.sitedata.tables.rows import SCALED_MAX, target_of

LIMITS = {"coefficient": 0.01, "estimate": 0.01, "error": 0.001, "interval": 0.012, "p": 0.01}
"""The largest distance from the library: as a share for `error`, plain for `p`, and else in its standard errors."""


@dataclass
class Comparison:
    """What the comparison of one table has found.

    Args:
        gaps: the largest distance from the library, by the keys of `LIMITS`.
        compared: the number of coefficients and estimates that both sides have.
        named: the number of those that neither has.
        withheld: the number of rows that small or empty cells keep out of the estimates.
        wrong: a line for each number beyond a limit, and for each fit that has not converged.
        needless: a line for each term that the run names, although it has an estimate.
        unchecked: a line for each term for which the library has failed.
    """

    gaps: dict[str, float] = field(default_factory=dict)
    compared: int = 0
    named: int = 0
    withheld: int = 0
    wrong: list[str] = field(default_factory=list)
    needless: list[str] = field(default_factory=list)
    unchecked: list[str] = field(default_factory=list)

    def of_model(self, table: Table, results: Results) -> None:
        """Compares the model with the library's fit of these training rows, which are clipped as the model's are."""
        model, terms = results.model, _terms(table, results.model.scaler, SCALED_MAX)
        if model.outcome is None or not model.outcome.converged or results.rounds > ROUNDS:
            self.wrong.append(f"the model has not converged in {ROUNDS} rounds")
        found = {(one.of, one.term.partition(",")[0]): one for one in model.coefficients()}
        # The model also names what the sites cannot compare within their own rows.
        between_sites = {
            (one["of"], one["term"].partition(",")[0])
            for one in results.terms
            if one["gap"] in ("no contrast", "collinear")
        }
        for key, expected in zip(_keys(table, terms), references(table, terms, "model", by_site=False), strict=True):
            where, one = f"model, {key[1]} of {key[0]}", found[key]
            if one.undetermined and key in between_sites:
                self.named += 1
            elif self._both_have(where, expected, is_named=one.undetermined) and expected is not None:
                self._measure(where, coefficient=abs(one.value - expected.estimate) / expected.error)

    def of_estimates(self, table: Table, results: Results, least: int, trains: Mask | None = None) -> None:
        """Compares each fit with the library's fit of the rows that count. `trains` marks any training rows."""
        kept = sent_rows(table, least, trains)[0]
        self.withheld = max(self.withheld, int((~kept).sum()))
        found = {(one["of"], one["term"].partition(",")[0]): one for one in results.terms}
        for index, fit in enumerate(results.fits):
            own, name = table.only(kept & (table.sites != index - 1)), f"least {least}, without {fit['without']}"
            if not fit["converged"] or fit["rows"] != len(own.rows):
                self.wrong.append(f"{name}: the fit has {fit['rows']} of {len(own.rows)} rows")
                continue
            terms = _terms(own, results.model.scaler, math.inf)
            expectations = references(own, terms, fit["errors"], by_site=True)
            for key, expected in zip(_keys(table, terms), expectations, strict=True):
                where, pooled = f"{name}, {key[1]} of {key[0]}", found.get(key)
                one = pooled if pooled is None or fit["without"] is None else pooled["without"][fit["without"]]
                if not self._both_have(where, expected, is_named=one is None or one["gap"] is not None):
                    continue
                assert one is not None
                assert expected is not None
                stated = np.array(
                    [one["estimate"], one["standard_error"], *(one["interval"] or ()), one["p_value"]], np.float64
                )
                gaps = np.abs(stated - astuple(expected))
                estimate, error, low, high = (gaps[:4] / expected.error).tolist()
                self._measure(where, estimate=estimate, error=error, interval=max(low, high), p=float(gaps[4]))

    def _both_have(self, where: str, expected: Reference | None, *, is_named: bool) -> bool:
        if expected is None and is_named:
            self.named += 1
        elif expected is None:
            self.wrong.append(f"{where}: it has a number, but the rows have no estimate")
        elif is_named:
            self.needless.append(f"{where}: {expected.estimate:.3g} ± {expected.error:.3g}")
        elif not np.isfinite(astuple(expected)).all():
            self.unchecked.append(where)
        else:
            self.compared += 1
            return True
        return False

    def _measure(self, where: str, **gaps: float) -> None:
        for name, gap in gaps.items():
            self.gaps[name] = max(self.gaps.get(name, 0.0), gap)
            if not gap <= LIMITS[name]:
                self.wrong.append(f"{where}: {name} is {gap:.3g} off")


def sent_rows(table: Table, least: int, trains: Mask | None = None) -> Mask:
    """Returns three marks for each row: whether it is in the study, in the model, and there with a hidden outcome."""
    kept = np.zeros((3, len(table.rows)), bool)
    for member, site in enumerate(table.of_sites()):
        own = table.sites == member
        found = sendable_rows(table.schema, site.rows, site.patients, least, None if trains is None else trains[own])
        kept[:, own] = found.study, found.model, found.hidden
    return kept


def _keys(table: Table, terms: dict[str, Numbers]) -> Iterator[tuple[str, str]]:
    target = target_of(table.schema)
    return product(target.classes[1:] or (target.name,), terms)


def _terms(table: Table, scaler: Scaler, clip: float) -> dict[str, Numbers]:
    """Encodes the columns in their own units. An empty number gets the centre, and `clip` scales are the limit."""
    terms, statistics = dict[str, np.ndarray](), zip(scaler.centre, scaler.scale, strict=True)
    for column, cells in zip(table.schema.columns, table.rows.T, strict=False):
        if column.classes:
            terms |= {f"{column.name} = {one}": 1.0 * (cells == at) for at, one in enumerate(column.classes) if at}
        else:
            centre, scale = next(statistics)
            terms[column.name] = np.nan_to_num(cells, nan=centre).clip(centre - clip * scale, centre + clip * scale)
        if column.indicator or (column.classes and np.isnan(cells).any()):
            terms[f"{column.name} missing"] = 1.0 * np.isnan(cells)
    return terms
