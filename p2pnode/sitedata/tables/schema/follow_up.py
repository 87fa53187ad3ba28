"""Checks that the other columns of a table suit a Cox model, whose rows are followed from time 0 within their site."""

import numpy as np

from p2pnode.config.data_schema import Column
from p2pnode.errors import ConfigError
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.schema import pitfalls
from p2pnode.sitedata.tables.schema.survey import FEW, Survey

_MOST = 0.9
_OFTEN = 0.1
_RELATED = 0.6
"""Spearman's correlation. That of a measurement with the observed time is lower, as chance and censoring blur it."""


def refuse_intervals(survey: Survey, time: Column, times: Numbers, patients: Survey) -> None:
    """Check that the column does not hold the starts of intervals into which a patient's follow-up was cut.

    Raises:
        ConfigError: if a patient's later rows start at the time at which the previous one ends.
    """
    if not survey.are_numbers or len(survey.rows) != len(times):
        return
    units = patients.units
    order = np.lexsort((times, units))
    starts, previous_ends, ends = survey.numbers[order][1:], times[order][:-1], times[order][1:]
    is_later = (np.diff(units[order]) == 0) & (ends > previous_ends)
    if is_later.sum() >= FEW and np.mean(starts[is_later] == previous_ends[is_later]) >= _MOST:
        raise ConfigError(
            f"--time {time.name}: the rows of a patient are intervals from {survey.name!r} to {time.name!r}, but this "
            "Cox model follows each row from time 0",
            remedy="keep one row for each patient, with the values at the start. Or add a column with each "
            "interval's length, and give it as --exposure in place of --time, which assumes a constant hazard",
            code="table.interval-rows",
        )


def other_time(column: Column, cells: Numbers, time: Column, times: Numbers) -> str | None:
    """If a feature is the time in another unit, that of another event, or that of a delayed entry."""
    known = ~np.isnan(cells) & ~np.isnan(times)
    cells, times = cells[known], times[known]
    if column.classes or len(np.unique(cells)) <= FEW:
        return None
    correlation = pitfalls.correlation(cells, times)
    is_on_one_side = (cells <= times).all() or (cells >= times).all()
    if correlation < _MOST and not (is_on_one_side and (correlation > _RELATED or np.mean(cells == times) > _OFTEN)):
        return None
    return (
        f"column {column.name!r} goes so closely with {time.name!r} that it may be another time of the follow-up. If "
        f"it is not known at the start, add --ignore {column.name!r}, and also ignore the column of its event. If it "
        "is the time of entry, give the time since entry as --time"
    )


def same_within_sites(survey: Survey, cells: Numbers) -> str | None:
    """If a feature differs only between sites."""
    sites = survey.sites
    if len(np.unique(cells)) < 2 or any(len(np.unique(cells[sites == site])) > 1 for site in range(len(survey.files))):
        return None
    return (
        f"column {survey.name!r} has one value in each table. A Cox model compares patients only within a site, so the "
        f"hazard ratio stays 1 whatever the true effect is. Add --ignore {survey.name!r}"
    )
