"""Suggests a Cox or Poisson model if a table seems to hold survival data or counts, but the user has chosen another
loss.

The suggestions are notes, and never change the schema. A follow-up time is recognised by its column's name, or else by
the distribution of its values. If censored rows and events have the same distribution of times, the values cannot
distinguish the time from a measurement. But then the time does not give the event away, either.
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
"""A table needs at least this many events, and this many censored rows, before its times are examined for the shape of
survival data.
"""

_EARLY, _LATE = 0.15, 0.5
"""In survival data, events begin soon after the start and go on for long. The first event must come by `_EARLY` times
the median censored time, and the last event no sooner than `_LATE` times that median.
"""

_TAIL_MAX = 0.9
"""The upper tail of censored follow-up times is at most this many interquartile ranges long, because a study ends.

The tail reaches from the third quartile to the 99th percentile. Its length is 0.5 for a uniform distribution, and 1.2
for a normal one.
"""

_ONSET_MAX, _BEFORE_ANY_CENSORING = 0.6, 0.25
"""These two limits recognise a study that follows all patients for a minimum time.

Censoring then sets in abruptly: the 1st percentile of the censored times lies within `_ONSET_MAX` interquartile ranges
of their first quartile. At least the share `_BEFORE_ANY_CENSORING` of the events comes before that percentile. Such a
study may have a longer tail of censored times, as it does if most patients have the event.
"""

_ZEROS_MAX = 0.05
"""At most this share of a column's values may be 0 if it is to look like a follow-up time. Few patients are followed
for no time at all, but many measurements are 0.
"""


def survival_note(target: Column, truth: Numbers, features: Sequence[tuple[Column, Numbers]]) -> str | None:
    """Returns a note that suggests a Cox model if the target and a feature look like an event and its follow-up time,
    and else None.

    The target may be either the event or the time.

    Args:
        truth: the target's value for each row.
        features: each feature's column, with its value for each row.
    """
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
    """Returns a score for how much two columns look like a follow-up time and its event indicator.

    The score is 0 if they do not look like such a pair, and is higher for likelier pairs. Both their values and their
    names count.
    """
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
    """Measures how much earlier the events come than the censored times, as evidence that `times` are follow-up times.

    It returns the share of all pairs of an event and a censored row in which the event has the earlier time. It returns
    0 if that share is not clearly above one half, or if neither the distribution of the times nor their name suggests a
    follow-up.

    Args:
        censored: whether each row is assumed to be censored.
        is_named: whether the column's name suggests a follow-up time.
    """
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
    """Returns a note that suggests a Poisson model if the target of a regression looks like a count, and else None.

    A count consists of whole numbers that are not negative and crowd towards 0. `truth` holds the target's value for
    each row.
    """
    counts = truth[~np.isnan(truth)]
    if target.classes or not len(counts) or counts.min() < 0 or (counts % 1).any():
        return None
    if counts.min() > 1 or counts.mean() > 2 * counts.std():
        return None
    return (
        f"the target {target.name!r} looks like a count, but a linear regression can predict negative numbers. For a "
        "Poisson model with rate ratios, add --counts, or --exposure COLUMN if the rows were observed for unequal times"
    )
