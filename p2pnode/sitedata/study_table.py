"""Builds the study's first table from the records of `p2pnode.sitedata.cohort`.

The table has a group of figures for each site, and one for all sites. Each figure is a number, or a `Gap` that says why
there is none. A site knows all about its own rows, but only what its peers send for training about theirs. A testnet
has the records of all sites, so its table is complete.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Literal

import numpy as np

from p2pnode.config.class_shares import AGREED
from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.config.genesis import Genesis, Training
from p2pnode.outputs.study import QuantityJson
from p2pnode.sitedata.cohort import Claims, Cohort, ColumnSummary, Record
from p2pnode.sitedata.statistics import REPORT, is_plausible

ROWS_MAX = 2**32
"""A claim of more rows is absurd: no site can read such a table."""

ALL_SITES = "all sites"


class Gap(StrEnum):
    """Why the table has no number in a place."""

    NOT_SHARED = "not shared"
    NOT_RECEIVED = "not received"
    TOO_FEW = "too few values"
    INVALID = "invalid"
    UNKNOWN = "unknown"


type Figure = float | Gap


@dataclass(frozen=True)
class Quantity:
    """The figures of a column of numbers. The variance of `sample_sd` is divided by n − 1, and the other by n."""

    mean: Figure
    sample_sd: Figure
    population_sd: Figure
    empty: Figure


@dataclass(frozen=True)
class Categories:
    """The figures of a column of categories."""

    counts: dict[str, Figure]
    empty: Figure


@dataclass(frozen=True)
class Group:
    """The figures of one site, or of all sites. `p2pnode.outputs.study.GroupJson` describes the fields."""

    site: str
    source: Literal["exact", "sent", "claimed", "pooled", "fitted"]
    rows: Figure
    left_out: Figure
    columns: dict[str, Quantity | Categories]


def of_site(name: str, genesis: Genesis, record: Record) -> list[Group]:
    """The table as the site of this name knows it. Members that have left the network keep their claims."""
    schema = genesis.training.data
    assert schema is not None
    names = dict.fromkeys([name, *(member.name for member in genesis.members), *record.claims])
    sent, *peers = (_claimed(one, genesis, record.claims.get(one, Claims())) for one in names)
    own = _exact(name, schema, record.own)
    if not peers or not (genesis.training.opens or _shares_rows(genesis)):
        return [own, *peers]
    return [own, replace(sent, source="sent"), *peers, _pooled_claims(schema, record.own, [sent, *peers])]


def of_testnet(schema: DataSchema, cohorts: Mapping[str, Cohort | None]) -> list[Group]:
    """The table of these sites. If the summary of a site is missing, its figures and the total are unknown."""
    known = [cohort for cohort in cohorts.values() if cohort is not None]
    total = _merged(known) if len(known) == len(cohorts) else None
    return [
        _blank(name, "exact", schema, Gap.UNKNOWN) if cohort is None else _exact(name, schema, cohort)
        for name, cohort in (*cohorts.items(), (ALL_SITES, total))
    ]


def lower_of_two_values(columns: Sequence[QuantityJson]) -> int | None:
    """Returns 0 if these figures of one column show that it has only 0 and 1, and 1 if it has only 1 and 2.

    Of all whole numbers with the mean m, only the two next to m have the variance (m − low)·(low + 1 − m).
    """
    pairs = [pair for one in columns if (pair := _numbers([one["mean"], one["population_sd"]]))]
    for low in (0, 1):
        if any(sd for _, sd in pairs) and all(abs(sd * sd - (m - low) * (low + 1 - m)) < 1e-9 for m, sd in pairs):
            return low
    return None


def _blank(site: str, source: Literal["exact", "pooled"], schema: DataSchema, gap: Gap) -> Group:
    return Group(site, source, gap, gap, {column.name: _blank_column(column, gap) for column in schema.row_columns})


def _blank_column(column: Column, gap: Gap) -> Quantity | Categories:
    return Categories(dict.fromkeys(column.classes, gap), gap) if column.classes else Quantity(gap, gap, gap, gap)


def _exact(site: str, schema: DataSchema, cohort: Cohort) -> Group:
    columns: dict[str, Quantity | Categories] = {}
    for column, summary in zip(schema.row_columns, cohort.columns, strict=True):
        values = cohort.rows - summary.empty
        if column.classes:
            columns[column.name] = Categories(dict(zip(column.classes, summary.counts, strict=True)), summary.empty)
        elif values:
            sample_sd = summary.deviation * math.sqrt(values / (values - 1)) if values > 1 else Gap.TOO_FEW
            columns[column.name] = Quantity(summary.mean, sample_sd, summary.deviation, summary.empty)
        else:
            columns[column.name] = Quantity(Gap.TOO_FEW, Gap.TOO_FEW, Gap.TOO_FEW, summary.empty)
    return Group(site, "exact", cohort.rows, cohort.left_out, columns)


def _merged(cohorts: Sequence[Cohort]) -> Cohort:
    """The summary of all their rows together. The bounds on one site's figures do not apply to it."""
    columns = []
    for parts in zip(*(cohort.columns for cohort in cohorts), strict=True):
        sizes = [cohort.rows - part.empty for cohort, part in zip(cohorts, parts, strict=True)]
        mean, deviation = _pooled(sizes, [part.mean for part in parts], [part.deviation for part in parts])
        counts = [sum(each) for each in zip(*(part.counts for part in parts), strict=True)]
        empty = sum(part.empty for part in parts)
        columns.append(ColumnSummary.model_construct(empty=empty, mean=mean, deviation=deviation, counts=counts))
    rows, left_out = sum(one.rows for one in cohorts), sum(one.left_out for one in cohorts)
    return Cohort.model_construct(rows=rows, left_out=left_out, columns=columns)


def _pooled(sizes: Sequence[float], means: Sequence[float], deviations: Sequence[float]) -> tuple[float, float]:
    """The mean and the population deviation of the union of samples, by the law of total variance."""
    if not sum(sizes):
        return 0.0, 0.0
    mean = float(np.average(means, weights=sizes))
    variance = np.average(np.square(deviations) + np.square(np.subtract(means, mean)), weights=sizes)
    return mean, math.sqrt(variance)


def _shares_rows(genesis: Genesis) -> bool:
    """Whether the members state their number of training rows, in their updates or by the counts of the classes."""
    training, recipe = genesis.training, genesis.resolved_recipe
    in_updates = training.average_samples is not None and recipe.consensus is not None and not recipe.collusion
    return in_updates or training.class_shares == AGREED


def _claimed(site: str, genesis: Genesis, claims: Claims) -> Group:
    training, schema = genesis.training, genesis.training.data
    assert schema is not None
    assert schema.target is not None
    columns = {column.name: _blank_column(column, Gap.NOT_SHARED) for column in schema.row_columns}
    if training.opens:
        columns |= _claimed_quantities(schema.quantities, claims.statistics)
    rows: Figure = Gap.NOT_RECEIVED if _shares_rows(genesis) else Gap.NOT_SHARED
    counts = _claimed_classes(training, schema.target, claims.classes)
    if isinstance(counts, Gap):
        rows = Gap.INVALID if counts is Gap.INVALID else rows
        if schema.target.classes:
            columns[schema.target.name] = _blank_column(schema.target, counts)
    else:
        rows = sum(counts)
        columns[schema.target.name] = Categories(dict(zip(schema.target.classes, counts, strict=True)), Gap.NOT_SHARED)
    if isinstance(rows, Gap) and claims.rows is not None and _shares_rows(genesis):
        rows = claims.rows if 0 < claims.rows <= ROWS_MAX else Gap.INVALID
    return Group(site, "claimed", rows, Gap.NOT_SHARED, columns)


def _claimed_quantities(columns: Sequence[Column], statistics: str | None) -> dict[str, Quantity]:
    def figures(mean: Figure, deviation: Figure) -> Quantity:
        return Quantity(mean, Gap.NOT_SHARED, deviation, Gap.NOT_SHARED)

    if statistics is None or len(payload := bytes.fromhex(statistics)) != len(columns) * REPORT.itemsize:
        gap = Gap.NOT_RECEIVED if statistics is None else Gap.INVALID
        return {column.name: figures(gap, gap) for column in columns}
    found = {}
    for column, (mean, deviation) in zip(columns, np.frombuffer(payload, REPORT).tolist(), strict=True):
        gap = Gap.TOO_FEW if math.isnan(mean) and math.isnan(deviation) else Gap.INVALID
        found[column.name] = figures(mean, deviation) if is_plausible(mean, deviation) else figures(gap, gap)
    return found


def _claimed_classes(training: Training, target: Column, counts: list[int] | None) -> list[int] | Gap:
    if training.class_shares != AGREED:
        return Gap.NOT_SHARED
    if counts is None:
        return Gap.NOT_RECEIVED
    if len(counts) > len(target.classes) or not 0 < sum(counts) <= ROWS_MAX:
        return Gap.INVALID
    return counts + [0] * (len(target.classes) - len(counts))


def _numbers(figures: Sequence[float | str]) -> list[float] | None:
    """The figures if all of them are numbers."""
    numbers = [figure for figure in figures if not isinstance(figure, str)]
    return numbers if len(numbers) == len(figures) else None


def _total(figures: Sequence[Figure]) -> Figure:
    numbers = _numbers(figures)
    return Gap.UNKNOWN if numbers is None else sum(numbers)


def _pooled_claims(schema: DataSchema, own: Cohort, groups: Sequence[Group]) -> Group:
    """The figures of all training rows, where every member has stated all that they need.

    A mean must count by its number of values, but the members state at most their number of rows. So a column that
    is known to have empty cells, by the schema or by this site's own rows, has no pooled figures.
    """
    blank, sizes = _blank(ALL_SITES, "pooled", schema, Gap.UNKNOWN), _numbers([group.rows for group in groups])
    columns = dict(blank.columns)
    for column, summary in zip(schema.row_columns, own.columns, strict=True):
        parts = [group.columns[column.name] for group in groups]
        if column.classes:
            counts = [part.counts for part in parts if isinstance(part, Categories)]
            totals = {name: _total([each[name] for each in counts]) for name in column.classes}
            columns[column.name] = Categories(totals, Gap.UNKNOWN)
            continue
        quantities = [part for part in parts if isinstance(part, Quantity)]
        means = _numbers([part.mean for part in quantities])
        deviations = _numbers([part.population_sd for part in quantities])
        has_empty_cells = column in schema.columns and (summary.empty or column.indicator or column.missing)
        if sizes and means and deviations and not has_empty_cells:
            mean, deviation = _pooled(sizes, means, deviations)
            columns[column.name] = Quantity(mean, Gap.UNKNOWN, deviation, Gap.UNKNOWN)
    return replace(blank, rows=_total([group.rows for group in groups]), columns=columns)
