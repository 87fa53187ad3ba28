"""Notes on tables that seem to hold the time to an event or a count, but get another loss. They change no schema.

A follow-up time is known by its name, or else by its numbers. If censoring and event have the same distribution of
times, no number tells the time from a measurement. But then the time does not give the event away, either.
"""

import re
import shlex
from collections.abc import Sequence

import numpy as np

from p2pnode.config.data_schema import Column, name_key
from p2pnode.sitedata.evaluation.measures import auc
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.schema.survey import FEW

_TIME = re.compile(
    r"^(t|tt|tte|time|times|duration|aval|fu|os|pfs|dfs|rfs|efs|days|weeks|months)$"
    r"|surv|follow|futime|lenfol|(fu|os|pfs|dfs|rfs|efs|event)(time|day|week|month|year)"
    r"|(time|days?|weeks?|months?|years?)(to|until|atrisk|observed)"
)
_EVENT = re.compile(r"event|status|fstat|cens|cnsr|dea(d|th)|died|deceased|relapse|recur|fail|^(e|d|delta)$")

_ROWS_MIN = 10
"""Of events, and of censored rows."""

_EARLY, _LATE = 0.15, 0.5
"""Events begin soon after the start, and go on for long. These are shares of the median censored time."""

_TAIL_MAX = 0.9
"""A study ends, so censored times have no tail. From their third quartile to their 99th percentile, it is at most so
many interquartile ranges. It is 0.5 for a uniform distribution, and 1.2 for a normal one."""

_ONSET_MAX, _BEFORE_ANY_CENSORING = 0.6, 0.25
"""If a study follows all patients for a minimum time, censoring sets in abruptly, within so many interquartile ranges,
and this share of the events comes earlier. That allows for the longer tail of a study in which most have the event."""

_ZEROS_MAX = 0.05
"""Few patients are followed for no time at all, but many measurements are 0."""


def survival_note(target: Column, truth: Numbers, features: Sequence[tuple[Column, Numbers]]) -> str | None:
    """If the target and a feature look like an event and its time, in either order."""
    pairs = [(column, cells, target, truth) for column, cells in features]
    pairs += [(target, truth, column, cells) for column, cells in features]
    evidence = [_evidence(*pair) for pair in pairs]
    if not any(evidence):
        return None
    time, _, event, _ = pairs[int(np.argmax(evidence))]
    harm = (
        f"{time.name!r} is a feature, which no new patient has, so the model looks better than it is"
        if event is target
        else f"censored times count as true ones, and {event.name!r} is a feature, which no new patient has"
    )
    return (
        f"columns {time.name!r} and {event.name!r} look like survival data: a follow-up time, and whether it ended in "
        f"an event or was censored. As it is, {harm}. For a Cox model with hazard ratios, write --target "
        f"{shlex.quote(event.name)} --time {shlex.quote(time.name)}"
    )


def _evidence(time: Column, times: Numbers, event: Column, codes: Numbers) -> float:
    """0 unless these columns may be a follow-up time and its event; higher for likelier pairs."""
    if time.classes:
        return 0.0
    known = ~np.isnan(times) & ~np.isnan(codes)
    times, codes = times[known], codes[known]
    kinds = np.unique(codes)
    if not 2 <= len(kinds) <= 3 or times.min() < 0 or len(np.unique(times)) <= FEW:
        return 0.0
    is_named = _TIME.search(name_key(time.name)) is not None
    names_both = is_named and _EVENT.search(name_key(event.name)) is not None
    earlier = max(_earlier_ends(times, codes == kind, is_named=is_named) for kind in kinds)
    return earlier + names_both


def _earlier_ends(times: Numbers, censored: np.ndarray, *, is_named: bool) -> float:
    """The share of pairs in which the event comes before the censoring; 0 if the times do not behave like that."""
    if min(censored.sum(), (~censored).sum()) < _ROWS_MIN:
        return 0.0
    events = times[~censored]
    first, lower, median, upper, last = np.quantile(times[censored], [0.01, 0.25, 0.5, 0.75, 0.99])
    has_a_minimum = lower - first <= _ONSET_MAX * (upper - lower) and np.mean(events < first) >= _BEFORE_ANY_CENSORING
    tail_max = 2 * _TAIL_MAX if has_a_minimum else _TAIL_MAX
    has_the_shape = (
        events.min() <= _EARLY * median
        and events.max() >= _LATE * median
        and last - upper <= max(tail_max * (upper - lower), _EARLY * median)
        and np.mean(times == 0) <= _ZEROS_MAX
    )
    if not (has_the_shape or is_named):
        return 0.0
    share = auc(np.column_stack([-times, times]), censored.astype(float))
    assert share is not None
    low, _ = share.interval() or (0.0, 0.0)
    return share.value if low > 0.55 else 0.0


def count_note(target: Column, truth: Numbers) -> str | None:
    """If the target of a regression has whole numbers that crowd towards 0."""
    counts = truth[~np.isnan(truth)]
    if target.classes or not len(counts) or counts.min() < 0 or (counts % 1).any():
        return None
    if counts.min() > 1 or counts.mean() > 2 * counts.std():
        return None
    return (
        f"the target {target.name!r} looks like a count, but a linear regression can predict negative numbers. For a "
        "Poisson model with rate ratios, add --counts, or --exposure COLUMN if the rows were observed for unequal times"
    )
