"""Recognises two study designs that no regression here fits: a table of frequencies, and matched sets.

Each would be fitted as an ordinary cohort, so its owner gets a `Doubt`. That follows from the
rows of one file alone. All columns of the file count, also those that the schema leaves out.

Both designs spread the outcome more evenly than chance does:

- In a table of frequencies, rows that agree in all columns but the count never have the same outcome.
- In a matched study, the rows that share the identifier of a set have exactly one case.
"""

import re
from collections.abc import Iterator, Mapping

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from p2pnode.config.data_schema import DataSchema, name_key
from p2pnode.errors import ConfigError
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.marks import mixed
from p2pnode.sitedata.tables.reading.values import Values
from p2pnode.sitedata.tables.schema.identifiers import names_patients
from p2pnode.sitedata.tables.schema.survey import Survey
from p2pnode.sitedata.wording import Doubt

type _Codes = NDArray[np.integer]
"""Numbers the distinct cells of a column from 0, and gives each row the number of its cell."""

_COUNT = re.compile(r"n|anzahl|(n|num|number|numberof)?(patients|people|persons|subjects)|number|.*counts?|freq.*")
"""This pattern matches the `name_key` of a count. It decides only where the rows cannot."""

_FREQUENCIES_CHANCE, _MATCHING_CHANCE = 1e-3, 1e-4
"""A column gets a note only if independent rows would have its pattern with at most this probability."""

_DISTINCT_MAX = 0.75
"""A column with more distinct values for each row, such as a row number or a percentage, defines no combinations."""

_FILLED_MIN = 0.25
"""A table of frequencies has a row for at least this share of the outcomes of its combinations. It may omit zeros."""

_MATCHED_MIN = 0.8
"""At least this share of a matched study's rows are in sets with one case. Other sets may have lost a member."""

_SAMPLE_MAX = 20_000
"""The search for frequencies examines whole combinations with about this many rows in all."""


def design_note(values: Values, schema: DataSchema, rows: Numbers) -> Doubt | None:
    """Returns a note if a file looks like a table of frequencies or like a matched study, and else None.

    Args:
        rows: the values of the schema's `row_columns` for each row of the file.
    """
    cells = values.cells
    columns = {name: _codes(column) for name, column in zip(cells.names, cells.columns, strict=True)}
    of_outcome = [name_key(column.name) for column in schema.row_columns[len(schema.columns) :]]
    target = columns.pop(cells.names[cells.keys.index(of_outcome[-1])])
    candidates = [name for name in columns if name_key(name) not in of_outcome]
    counts = [name for name in _frequencies(columns, target) if name in candidates and _holds_counts(values, name)]
    count = max(counts, key=lambda name: (_names_count(name), int(columns[name].max())), default=None)
    sets = [name for name in candidates if _are_matched(columns[name], schema, rows)]
    # Pairs with one whole number for each member have the structure of both designs.
    if count is not None and (not sets or _names_count(count)):
        return _frequencies_note(count)
    group = name_key(schema.group or "")
    return _matching_note(max(sets, key=lambda name: name_key(name) == group), schema) if sets else None


def _frequencies_note(count: str) -> Doubt:
    return Doubt.about(
        count,
        f"this looks like a table of frequencies: each combination of values has one row, and {count!r} may be its "
        "number of people. The fit has no weights, so it counts each row as one person. Its estimates and intervals "
        "then describe the list of combinations, and not the people. Remedy: repeat each row as often as "
        f"{count!r} says, remove that column, and draft the network from the new table",
    )


def _matching_note(sets: str, schema: DataSchema) -> Doubt:
    harm = (
        "The fit has a term for each set, so its odds ratios lie further from 1 than the conditional ones"
        if any(column.classes and name_key(column.name) == name_key(sets) for column in schema.columns)
        else "The fit compares all cases with all controls, even with --group. Its odds ratios are not the conditional "
        "ones, and usually lie nearer to 1"
    )
    return Doubt.about(
        sets,
        f"this looks like a matched case-control study: rows that share a value of {sets!r} have exactly one case. "
        f"{harm}. Remedy: use a program with conditional logistic regression, such as R's clogit. Or keep the columns "
        f"that were matched on, but not {sets!r}, as features, and report the odds ratios as unconditional",
    )


def _codes(column: pa.Array) -> _Codes:
    encoded = column.dictionary_encode(null_encoding="encode")
    return np.asarray(encoded.indices).astype(np.min_scalar_type(len(encoded.dictionary)))


def _names_count(name: str) -> bool:
    return _COUNT.fullmatch(name_key(name)) is not None


def _frequencies(columns: Mapping[str, _Codes], target: _Codes) -> Iterator[str]:
    """Yields each column without which the rows list combinations of values, each at most once with each outcome."""
    sizes, rows = np.bincount(target), len(target)
    different_outcomes = 1 - (sizes * (sizes - 1)).sum() / max(1, rows * (rows - 1))

    def hashes(place: int, codes: _Codes) -> NDArray[np.uint64]:
        is_dimension = codes.max() < _DISTINCT_MAX * rows
        return mixed(codes.astype(np.uint64) + np.uint64(place << 32)) if is_dimension else np.zeros(rows, np.uint64)

    of_rows = sum((hashes(*each) for each in enumerate(columns.values())), np.zeros(rows, np.uint64))
    for place, (name, codes) in enumerate(columns.items()):
        if codes.max() < 2:
            continue
        others = of_rows - hashes(place, codes)
        sample = others <= np.uint64((2**64 - 1) // (1 + rows // _SAMPLE_MAX))
        _, combinations, lengths = np.unique(others[sample], return_inverse=True, return_counts=True)
        filled, pairs = len(combinations) / max(1, len(lengths) * len(sizes)), (lengths * (lengths - 1) // 2).sum()
        is_telling = different_outcomes**pairs < _FREQUENCIES_CHANCE or (filled == 1 and _names_count(name))
        if (
            is_telling
            and filled >= _FILLED_MIN
            and lengths.max() <= codes.max()  # The number of a visit has no more values than a patient has rows.
            and _distinct_pairs(combinations, target[sample]) == len(combinations)
            and _distinct_pairs(combinations, codes[sample]) > len(lengths)
        ):
            yield name


def _distinct_pairs(first: _Codes, second: _Codes) -> int:
    return len(np.unique((first.astype(np.int64) << 32) + second))


def _holds_counts(values: Values, name: str) -> bool:
    """Returns whether a column has whole numbers that are not negative, and that do not number rows or patients."""
    try:
        survey = Survey([values], name)
    except ConfigError:
        return False
    if names_patients(name) or not survey.are_numbers:
        return False
    found = np.unique(survey.numbers[~np.isnan(survey.numbers)])
    is_serial = len(found) == len(survey.numbers) and (np.diff(found) == 1).all()
    return bool(len(found) and found[0] >= 0 and not (found % 1).any() and not is_serial)


def _are_matched(codes: _Codes, schema: DataSchema, rows: Numbers) -> bool:
    """Returns whether a column identifies the sets of a logistic regression, each with one case and some controls."""
    if schema.model != "linear" or len(schema.row_columns[-1].classes) != 2 or codes.max() > _DISTINCT_MAX * len(rows):
        return False
    known = ~np.isnan(rows[:, -1])
    is_case = rows[:, -1] == (np.nanmean(rows[:, -1]) <= 0.5)  # The cases are the rarer class.
    sizes, cases = np.bincount(codes, known), np.bincount(codes, is_case)
    is_matched = (cases == 1) & (sizes > 1)
    if sizes[is_matched].sum() < _MATCHED_MIN * known.sum():
        return False
    from scipy import special  # It loads slowly, and few tables get this far.

    # Whatever their number and their risk, independent rows have exactly one case at most half of the time.
    if special.bdtrc(is_matched.sum() - 1, (sizes > 1).sum(), 0.5) > _MATCHING_CHANCE:
        return False
    kept = known & is_matched[codes]
    return np.ptp(sizes[is_matched]) == 0 or not any(
        _ends_with_case(codes[kept], cells[kept], is_case[kept]) for cells in rows.T[:-1]
    )


def _ends_with_case(sets: _Codes, cells: Numbers, is_case: NDArray[np.bool_]) -> bool:
    """Returns whether each case has a larger value than its controls, as if a patient's visits ended with the event."""
    of_case = np.zeros(int(sets.max()) + 1)
    of_case[sets[is_case]] = cells[is_case]
    return bool((cells < of_case[sets])[~is_case].all())
