"""Checks that the other columns of a table suit a Cox model, whose rows are followed from time 0 within their site."""

import re

import numpy as np

from p2pnode.config.data_schema import Column, name_key
from p2pnode.errors import ConfigError
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.schema import pitfalls
from p2pnode.sitedata.tables.schema.survey import FEW, Survey
from p2pnode.system.user_text import quoted_name

_MOST = 0.9
_OFTEN = 0.1
_RELATED = 0.6
"""A feature may be a second follow-up time if its Spearman correlation with the follow-up time exceeds this value, and
it always lies on the same side of that time.

A true measurement correlates less with the observed time, because chance and censoring blur the relation.
"""

_UNIT = "(time|t|days?|weeks?|months?|years?|yrs?)"
_ENTRY = (
    "((study|delayed|late)?entry|enter(ed)?|enroll?(ed|ment)?|recruit(ed|ment)?|inclusion|start|(left)?trunc(ation)?)"
)
_NAMES_ENTRY = re.compile(rf"({_UNIT}(to|of|at|until)?)?{_ENTRY}(in)?{_UNIT}?|t(ime)?0")
"""This pattern matches the `name_key` of columns such as "entry", "tstart" and "months to enrolment"."""

_FALSE_NOTES = 0.02
"""If no column of a table is related to the follow-up time, at most this share of tables has one that passes for a time
of entry.
"""

_SLIPS = 0.08
"""A time of entry may exceed the follow-up time by mistake, but at most this share as often as an unrelated column."""


def may_be_entry(name: str, cells: Numbers, times: Numbers, columns: int) -> bool:
    """Returns whether a column's numbers may be the times at which the rows came under observation.

    A time of entry never exceeds its row's follow-up time. Neither does an age in years beside a follow-up in days, but
    only because its numbers are small: it would fit the other rows' times just as well. So a column qualifies if its
    values would often exceed the times if the rows were shuffled, or else by its name. It needs at least three values.

    Args:
        cells, times: the column's number and the follow-up time of each row of one table.
        columns: the number of columns in that table. Each is an occasion for a false note.
    """
    known = ~np.isnan(cells) & ~np.isnan(times)
    cells, times = cells[known], times[known]
    if len(cells) < FEW or np.mean(cells < 0) > _OFTEN / 2 or len(np.unique(cells)) < 3:
        return False
    if _NAMES_ENTRY.fullmatch(name_key(name)) and np.mean(cells > times) <= _OFTEN / 2:
        return True
    ordered = np.sort(times)
    # If times are coarse, much of the evidence is that no row ends at the very time of its entry.
    for found, by_chance in (
        ((cells > times).sum(), np.searchsorted(ordered, cells, "left").mean()),
        ((cells >= times).sum(), np.searchsorted(ordered, cells, "right").mean()),
    ):
        if found <= _SLIPS * by_chance and _poisson_tail(int(found), by_chance) <= _FALSE_NOTES / columns:
            return True
    return False


def _poisson_tail(count: int, mean: float) -> float:
    """Returns Chernoff's bound on the probability that a Poisson variable is at most `count`, which is below `mean`."""
    return float(np.exp(count - mean + (count * np.log(mean / count) if count else 0)))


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


def other_time(survey: Survey, column: Column, cells: Numbers, time: Column, times: Numbers) -> str | None:
    """Returns a warning if a feature of a Cox model is so closely tied to the follow-up time that it may be a time
    itself, and else None.

    Such a feature may be the follow-up time in another unit, or the time of another event. A column that `may_be_entry`
    gets no warning here, because the check of each site's table reports it.

    Args:
        cells: the feature's value for each row.
        times: the follow-up time of each row.
    """
    if column.classes:
        return None
    sites = survey.sites
    for site, file in enumerate(survey.files):
        if may_be_entry(column.name, cells[sites == site], times[sites == site], len(file.cells.names)):
            return None
    known = ~np.isnan(cells) & ~np.isnan(times)
    cells, times = cells[known], times[known]
    if len(np.unique(cells)) <= FEW:
        return None
    correlation = pitfalls.correlation(cells, times)
    is_on_one_side = (cells <= times).all() or (cells >= times).all()
    if correlation < _MOST and not (is_on_one_side and (correlation > _RELATED or np.mean(cells == times) > _OFTEN)):
        return None
    return (
        f"column {column.name!r} goes so closely with {time.name!r} that it may be another time of the follow-up. If "
        f"it is not known at the start, add --ignore {quoted_name(column.name)}, and also ignore the column of its "
        "event. If it is the time of entry, give the time since entry as --time"
    )
