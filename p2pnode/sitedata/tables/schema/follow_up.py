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
"""A feature may be a second follow-up time if its Spearman correlation with the follow-up time exceeds this value, and
it always lies on the same side of that time.

A true measurement correlates less with the observed time, because chance and censoring blur the relation.
"""


def refuse_intervals(survey: Survey, time: Column, times: Numbers, patients: Survey) -> None:
    """Refuses a table that cuts each patient's follow-up into intervals, whose start times are in the column `survey`.

    Such a table does not suit this Cox model, which follows each row from time 0.

    Args:
        time: the schema's column of the follow-up time.
        times: the follow-up time of each row.
        patients: the column that identifies patients.

    Raises:
        ConfigError: if nearly all of the patients' later rows start at the time at which the previous row ends.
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
    """Returns a warning if a feature of a Cox model is so closely tied to the follow-up time that it may be a time
    itself, and else None.

    Such a feature may be the follow-up time in another unit, the time of another event, or the time of a delayed entry.

    Args:
        cells: the feature's value for each row.
        times: the follow-up time of each row.
    """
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
    """Returns a warning if a feature is constant within each site's table but differs between sites, and else None.

    A Cox model compares patients only within a site, so it cannot learn the effect of such a feature.
    """
    sites = survey.sites
    if len(np.unique(cells)) < 2 or any(len(np.unique(cells[sites == site])) > 1 for site in range(len(survey.files))):
        return None
    return (
        f"column {survey.name!r} has one value in each table. A Cox model compares patients only within a site, so the "
        f"hazard ratio stays 1 whatever the true effect is. Add --ignore {survey.name!r}"
    )
