"""Builds and checks the schema's outcome columns for Cox and Poisson models: the event, the follow-up time and the
exposure.

The tables' owner names these columns. If it is unclear which value is the event, the module raises an error and never
guesses.
"""

import re
import shlex
from dataclasses import dataclass
from itertools import chain
from typing import Self

import numpy as np

from p2pnode.config.data_schema import Column, value_key
from p2pnode.errors import ConfigError
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.schema import sharing
from p2pnode.sitedata.tables.schema.missing_codes import NO_OUTCOME, NO_VALUE, find_codes, written
from p2pnode.sitedata.tables.schema.survey import FEW, Survey
from p2pnode.sitedata.wording import listed

_CODINGS = (("0", "1"), ("no", "yes"), ("n", "y"), ("false", "true"))
"""These pairs are the usual codings of an event column: the value for censoring, and then the value for the event.

They apply without a question to the user only if the column's name does not suggest the reverse.
"""

_MAY_BE_REVERSED = re.compile(r"cens|cnsr|zens|aliv|surviv|living|free|leb(t|end)", re.IGNORECASE)
"""This pattern matches column names such as "censored" and "alive", in which 1 may mean that no event occurred."""


class _AmbiguousEvent(ConfigError):
    """The user must say which value of the target is the event. The cause is a question, so no full stop follows it."""

    code = "schema.ambiguous-event"

    def __str__(self) -> str:
        return f"{self.text} Remedy: {self.remedy}"


@dataclass(frozen=True)
class NamedTarget:
    """Holds the parsed value of the option `--target`: `NAME`, `NAME>NUMBER`, or for the event of a Cox model also
    `NAME=VALUE`.

    Args:
        name: the name of the target column.
        above: the threshold in `NAME>NUMBER`, or None.
        value: the event's value in `NAME=VALUE`, or None.
    """

    name: str
    above: float | None = None
    value: str | None = None

    @classmethod
    def parse(cls, text: str, *, is_event: bool) -> Self:
        """Parses the text of `--target`. The form `NAME=VALUE` is recognised only if `is_event` says that the model is
        a Cox model.

        A column's name may itself contain ">" or "=". So the caller must check whether the whole text names a column.
        """
        if threshold := re.fullmatch(r"(.+?)\s*>\s*(-?[0-9]+(?:\.[0-9]+)?)", text):
            return cls(threshold[1], above=float(threshold[2]))
        if is_event and (equation := re.fullmatch(r"(.+?)\s*=\s*(.+)", text)):
            return cls(equation[1], value=equation[2])
        return cls(text)

    def events_among(self, categories: tuple[str, ...]) -> tuple[str, ...]:
        """Returns those of the target column's categories that `--target` names as the event of a Cox model.

        `NAME>NUMBER` names all numbers above the threshold. `NAME=A,B` names two categories, unless `A,B` is itself a
        category. The result is empty if a named value is not among the categories.
        """
        if self.above is not None:
            return tuple(one for one in categories if _is_number(one) and float(value_key(one)) > self.above)
        by_key, value = {value_key(one): one for one in categories}, self.value or ""
        named = [value] if value_key(value) in by_key else value.split(",")
        if not all(value_key(one) in by_key for one in named):
            return ()
        return tuple(one for key, one in by_key.items() if key in set(map(value_key, named)))


def _is_number(text: str) -> bool:
    return re.fullmatch(r"-?[0-9]+(\.[0-9]+)?", value_key(text)) is not None


def event_column(survey: Survey, named: NamedTarget, patients: Survey | None) -> Column:
    """Returns the schema's target column for a Cox model, which lists the column's categories and says which of them
    are the event.

    Args:
        survey: the cells of the target column.
        named: the parsed option `--target`.
        patients: the column that identifies patients, or None.

    Raises:
        ConfigError: if the column is empty, has many values or has a rare or personal one, if it is unclear which value
            is the event, or if censored rows seem to be left empty.
    """
    name, missing = survey.name, tuple(survey.words(NO_OUTCOME))
    found = {key: text for key, text in survey.categories.items() if key not in set(map(value_key, missing))}
    if not found:
        raise ConfigError(f"--target {name}: the column is empty", remedy="fill it in", code="table.empty-target")
    if len(found) > FEW:
        raise ConfigError(
            f"--target {name}: it has {len(found):,} different values, but with --time, the target says whether a row "
            "ends in the event",
            remedy="name that column by --target, and the length of follow-up by --time",
            code="schema.target-not-an-event",
        )
    allowed = sharing.shared_values(survey, patients)
    if rare := [text[:60] for key, text in found.items() if key not in allowed]:
        raise ConfigError(
            f"--target {name}: fewer than {sharing.PATIENTS_MIN} patients have {listed(rare)}, or it is personal, so "
            "it may not enter the schema",
            remedy="correct any typing errors, or write 1 for the event and 0 for censoring",
            code="schema.status-not-shareable",
        )
    usual = next((coding for coding in _CODINGS if found.keys() <= set(coding)), None)
    categories = tuple(found.values()) if usual is None else tuple(found.get(key, key) for key in usual)
    events = _events(name, named, categories, is_usual=usual is not None)
    if set(found.values()) <= set(events) and not survey.filled.all():
        raise ConfigError(
            f"--target {name}: each cell is an event or empty",
            remedy="fill in the censored rows, as with 0, and remove the rows whose outcome is unknown",
            code="schema.no-censored-rows",
        )
    return Column(name=name, categories=categories, missing=missing, events=events)


def _events(name: str, named: NamedTarget, categories: tuple[str, ...], *, is_usual: bool) -> tuple[str, ...]:
    """Returns the categories that are the event: those that `--target` names, or else the second value of a usual
    coding such as 0/1.

    Raises:
        ConfigError: if the event is unclear, or if the named value does not occur.
    """
    example = f"as in --target {shlex.quote(f'{name}=VALUE')}. Rows with any other value are censored"
    if named.above is None and named.value is None:
        if is_usual and not _MAY_BE_REVERSED.search(name):
            return categories[1:]
        raise _AmbiguousEvent(
            f"--target {name}: which of {listed(categories)} is the event?", remedy=f"name it, {example}"
        )
    if not (events := named.events_among(categories)):
        raise ConfigError(
            f"--target {name}: it has only {listed(categories)}",
            remedy=f"name one of these, {example}",
            code="schema.unknown-event",
        )
    return events


def censored_codes(survey: Survey, event: Column) -> str | None:
    """Returns a warning if the event column counts values such as 9 or -1 as censored, although they may mean
    "unknown", and else None.

    Such a value may also stand for a competing cause, so its rows stay in the table.
    """
    if not survey.are_numbers:
        return None
    censored = {value_key(one) for one in event.categories if one not in event.events}
    codes = [code for code in map(written, chain(*find_codes(survey.numbers))) if value_key(code) in censored]
    if not codes:
        return None
    return (
        f"column {event.name!r}: rows with {listed(codes)} count as censored. If that means unknown, empty these cells"
    )


def refuse_codes_as_counts(name: str, counts: Numbers) -> None:
    """Raises `ConfigError` if a target that was declared a count looks like a status that is coded as, for example, 1
    and 2.

    That is the case if it has at least 50 filled rows, but only two distinct values, both of which are above 0.
    """
    known = counts[~np.isnan(counts)]
    if len(known) >= 5 * FEW and len(values := np.unique(known)) == 2 and values[0] > 0:
        raise ConfigError(
            f"--target {name}: it has only {listed([*map(written, values)])}, which look like codes and not like "
            "counts",
            remedy="write 1 for the event and 0 for none. If they are counts, give a --schema",
            code="schema.codes-as-counts",
        )


def period_column(survey: Survey, option: str) -> Column:
    """Returns the schema's column for a follow-up time or an exposure, with the codes and words that mean a missing
    value.

    Only negative codes count as missing. A high code such as 999 stays a number, because it may be the end of a study.

    Args:
        option: the command-line option that named the column, for the error message.

    Raises:
        ConfigError: if the column does not hold numbers.
    """
    if not survey.are_numbers:
        raise ConfigError(
            f"{option} {survey.name}: it has no numbers",
            remedy="name a column with a length of time, such as the days from the start to the end of follow-up",
            code="schema.period-not-numeric",
        )
    numbers = survey.numbers
    codes = [written(code) for code in find_codes(numbers[~np.isnan(numbers)])[0] if code < 0]
    return Column(name=survey.name, missing=(*codes, *survey.words(NO_VALUE)))
