"""Detects columns that identify rows instead of describing them, such as identifiers, names and dates.

It also finds the column that says which rows belong to the same patient.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from functools import cached_property
from itertools import islice

import numpy as np
import pyarrow as pa

from p2pnode.config.data_schema import name_key
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.schema import people
from p2pnode.sitedata.tables.schema.sharing import PLAIN
from p2pnode.sitedata.tables.schema.survey import DATE, FEW, Survey
from p2pnode.system.user_text import quoted_name

_PERSON = "patient(en)?|pat|pt|u?subj(ect)?|participant|proband|person|client|customer|member|user|student|employee"
_NUMBER = "id|ident(ifier)?|nr|no|num|numm?[be]?er|code|key"

# The patterns for names match a column's name in the form that `_words` returns.
_PATIENT = re.compile(
    rf"(unique )?({_PERSON})( ?({_NUMBER}|name))?|(record|study|case|child|animal) ?({_NUMBER})|id|pid|(full ?)?name"
    r"|pseudonym|(.* )?(mrn|ssn|nhs|medical record)( .*)?"
)
_IDENTIFIER = re.compile(
    r"(.* )?(id|nr|no|uuid|guid)|id .*|index|idx|row ?(names?|num(ber)?)?|#|unnamed 0|(.* )?(post ?code|zip( ?code)?)"
    r"|(.* )?(tele)?phone( number)?|tel|fax|postal code|plz"
    rf"|(account|accession|admission|chart|encounter|episode|insurance|sample|serial|specimen|ticket) ?({_NUMBER})"
)
_PERSONAL = re.compile(
    r"(.* )?((first|last|given|family|maiden|sur|vor|nach) ?name|initials|e ?mail|address|street|next of kin)( .*)?"
    r"|(.* )?(doctor|physician|surgeon|nurse|clinician|consultant|examiner|operator|contact|author|arzt)( name)?"
    r"|(.* )?(comments?|notes?|remarks?|free ?text|kommentar|bemerkung(en)?)( [0-9]+| text)?"
    r"|(.* )?(specify|please (describe|explain)|oth(er)? (te?xt|spec|desc))( .*)?"
    r"|(.+ed|(.* )?(seen|done|taken|given|written|drawn|read|made|sent)) by"
)
_DATED = re.compile(r"(.* )?(date|datum|dob|timestamp|dt)( .*)?|.*(dt[cm]?|dat|datum|datetime)|.*(?<!candi)date")
_DATES = (
    rf"{DATE}|^(19|20)[0-9]{{2}}(0[1-9]|1[0-2])(0[1-9]|[12][0-9]|3[01])([0-9]{{4,6}})?$"
    r"|^[0-9]{1,2}[- ]?[A-Za-z]{3,9}[- ]?[0-9]{4}$|^[0-9]{1,2}-[A-Za-z]{3}-[0-9]{2}$"
    r"|^[A-Za-z]{3,9} [0-9]{1,2}, [0-9]{4}$"
)

_DAYS = (10_000, 50_000)
"""Recent dates lie in this range if they are stored as days since 1900 (Excel), 1960 (SAS, Stata) or 1970 (R)."""

_SECONDS = ((9e8, 2.5e9), (1.3e10, 1.45e10), (9e11, 2.5e12))
"""Recent times lie in these ranges if they are stored as seconds since 1960 or 1970, as seconds since 1582 (SPSS), or
as milliseconds.
"""

_DAY = 86_400

_CODED = re.compile(
    r"(.* )?(type|category|class|group|race|ethnicity|region|state|country|site|cent(er|re)|hospital|clinic|ward"
    r"|department|diagnosis|icd ?[0-9]*|drg|occupation|status|insurance|id|code)"
)

_MANY = 20
_SURE_ROWS = 50
"""A column that looks like a row counter is left out of the features if it has at least this many rows in one file, and
this many distinct values. A shorter one stays, and gets at most a note.
"""

_PAIRS_MAX, _PAIRS_AT_ONCE = 300, 25
"""The search for constant columns compares at most the first number of pairs of rows, the second at a time."""

_CONSTANTS_MAX = 20
"""At most this many constant measurements, and this many other constant columns, are examined for each candidate."""


def _words(name: str) -> str:
    """Returns a column's name as lower-case words with single spaces between them, so that "patientID" becomes "patient
    id".
    """
    return " ".join(re.findall(r"[^\W_]+|#", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()))


def names_patients(name: str) -> bool:
    """Returns whether a column's name suggests that it identifies a person, as "patient_id" and "MRN" do."""
    return _PATIENT.fullmatch(_words(name)) is not None


def _names_rows(name: str) -> bool:
    """Returns whether a column's name suggests an identifier of any kind, such as a patient's number, an index or a
    postcode.
    """
    return names_patients(name) or _IDENTIFIER.fullmatch(_words(name)) is not None


def why_no_feature(survey: Survey, *, is_group: bool) -> str | None:
    """Returns the reason why a column should not be an input of the model, as a phrase for a note, or None if it may be
    one.

    It recognises identifiers, row counters, dates, people's names and free text.

    Args:
        is_group: whether this is the column that groups the rows by patient.
    """
    many, words = survey.different > FEW, _words(survey.name)
    if is_group and (not survey.are_numbers or _names_rows(survey.name) or _is_dense(survey.numbers)):
        return "it groups the rows of a patient"
    if many and _names_rows(survey.name):
        return "it looks like an identifier. If it is a measurement, rename it"
    if _are_stored_dates(survey) if survey.are_numbers else survey.share_matching(_DATES) > 0.5:
        return "it has dates; make numbers of them, such as an age"
    if not survey.are_numbers:
        personal = names_patients(survey.name) or _PERSONAL.fullmatch(words)
        if personal and (many or not survey.categories.keys() <= PLAIN):
            return (
                "by its name it holds names or free text, which all members would see; --categories keeps common values"
            )
        if people.are_full_names(survey):
            return "its values look like people's names, which all members would see; --categories keeps common ones"
        return None
    if "year" in words:
        return None
    if max(len(file.cells.rows) for file in survey.files) >= _SURE_ROWS <= survey.different and (
        kind := _numbering(survey)
    ):
        return f"it looks like {kind}. If it is a measurement, add it to the schema"
    return None


def _counts_time(survey: Survey) -> bool:
    """Returns whether a column's numbers look like recent dates that are stored as days, seconds or milliseconds since
    an epoch.

    Such numbers lie close together within one of a few known ranges, which is true of few measurements.
    """
    numbers = survey.numbers[~np.isnan(survey.numbers)]
    if survey.different <= FEW or numbers.max(initial=0) < _DAYS[0]:
        return False
    low, high = np.percentile(numbers, [2, 98])
    return any(first <= low and high <= min(last, 1.5 * low) for first, last in (_DAYS, *_SECONDS))


def _are_stored_dates(survey: Survey) -> bool:
    """Returns whether a column's numbers are almost certainly dates.

    That is so if they spell dates, as 20240131 does, if all are whole days counted in seconds, or if both their range
    and the column's name suggest dates.
    """
    if not (np.abs(survey.numbers) >= _DAYS[0]).any():
        return False
    if survey.share_matching(_DATES) > 0.95:
        return True
    if survey.different <= FEW:
        return False
    numbers = survey.numbers[~np.isnan(survey.numbers)]
    midnights = len(numbers) > 0 and np.median(np.abs(numbers)) > 1000 * _DAY and not (numbers % _DAY).any()
    return bool(midnights or (_DATED.fullmatch(_words(survey.name)) and _counts_time(survey)))


def may_be_codes(survey: Survey, found: Numbers) -> bool:
    """Returns whether a column's numbers may be codes of unordered categories, and not a quantity.

    Codes are at least three whole numbers. Either they are few and small, or the column has a name such as "region".

    Args:
        found: the column's distinct numbers, in rising order.
    """
    if len(found) < 3 or (found % 1).any():
        return False
    few = len(found) <= FEW and found[0] >= 0 and found[-1] <= FEW + 2
    return bool(few or (len(found) <= 10 * FEW and _CODED.fullmatch(_words(survey.name))))


def is_count(survey: Survey, cells: Numbers) -> bool:
    """Returns whether a column of numbers looks like a count.

    A count has the values 0, 1, 2 and so on, each in fewer rows than the one before, and its name does not suggest a
    code.
    """
    values, rows = np.unique(cells[~np.isnan(cells)], return_counts=True)
    falls = np.array_equal(values, np.arange(len(values))) and bool((np.diff(rows) < 0).all())
    return falls and not _CODED.fullmatch(_words(survey.name))


def doubt(survey: Survey) -> str | None:
    """Returns a warning if a column of numbers that stays a feature looks like a date, a code or an identifier, and
    else None.
    """
    numbers = survey.numbers[~np.isnan(survey.numbers)]
    dated = _counts_time(survey)
    if survey.different <= FEW or not len(numbers) or ((numbers % 1).any() and not dated):
        return None
    kind = _numbering(survey) if len(numbers) >= _MANY else None
    if _DATED.fullmatch(_words(survey.name)) or (dated and kind is None):
        kind = "a date"
    elif survey.share_matching(r"^0[0-9]+$") > 0.02 or _words(survey.name).endswith(" code"):
        kind = "a code"
    elif np.median(numbers) >= 10**4 and survey.different > 0.98 * len(numbers) >= _MANY:
        kind = kind or ("an identifier" if _is_even(numbers) or _have_digits(numbers, 6) else None)
    elif kind is None and _numbers_patients(survey):
        return (
            f"column {survey.name!r} counts as a quantity, but may number patients with several rows. If so, add "
            f"--group {quoted_name(survey.name)}"
        )
    remedy = f"If it is no measurement, add --ignore {quoted_name(survey.name)}"
    return kind and f"column {survey.name!r} counts as a quantity, but looks like {kind}. {remedy}"


def _numbers_patients(survey: Survey) -> bool:
    """Returns whether a column looks like the serial numbers of patients who have several rows each.

    The numbers must be mostly consecutive, or long and of equal length. Equal numbers must stand in adjacent rows, or
    all numbers must occur equally often.
    """
    units = survey.units
    counts = np.unique(units, return_counts=True)[1]
    if len(units) < 1.2 * len(counts) or not _is_dense(survey.numbers) or re.search("year|time|day|week", survey.name):
        return False
    blocks = (np.diff(units) != 0).sum() + 1 == len(counts) and not 1 < np.nanmin(survey.numbers) < 100
    return bool(blocks or (len(counts) >= _MANY and counts.min() == counts.max()))


def _numbering(survey: Survey) -> str | None:
    """Returns a phrase such as "a row counter or an identifier" if the column's numbers cannot be measurements, and
    else None.

    This applies only to whole numbers that hardly ever repeat within a file.
    """
    known = ~np.isnan(survey.numbers)
    numbers, sites = survey.numbers[known], survey.sites[known]
    if not len(numbers) or (numbers % 1).any():
        return None
    parts = [numbers[sites == site] for site in np.unique(sites)]
    if any(len(np.unique(part)) < 0.98 * len(part) for part in parts):
        return None
    if _have_digits(numbers, 8):
        return "an identifier, a phone number or a time stamp"
    # `pairs` estimates how many equal pairs true measurements would have in so narrow a range.
    pairs = sum(len(part) ** 2 / (4 * np.subtract(*np.percentile(part, [75, 25])) + 2) for part in parts)
    repeats = sum(len(part) - len(np.unique(part)) for part in parts)
    if pairs > 8 + 10 * repeats or all((np.diff(part) > 0).all() and _is_even(part) for part in parts):
        return "a row counter or an identifier"
    return None


def _have_digits(numbers: Numbers, least: int) -> bool:
    """Returns whether all numbers have the same number of digits, and at least `least` digits."""
    return bool(numbers.min() >= 10 ** (least - 1) and len(f"{numbers.min():.0f}") == len(f"{numbers.max():.0f}"))


def _is_even(numbers: Numbers) -> bool:
    """Returns whether the numbers are spread uniformly over their range, as random identifiers are and measurements
    hardly ever are.
    """
    ordered = np.sort(numbers)
    even = np.linspace(ordered[0], ordered[-1], len(ordered))
    return bool(np.abs(ordered - even).max() <= (ordered[-1] - ordered[0]) * 1.7 / len(ordered) ** 0.5)


def _is_dense(numbers: Numbers) -> bool:
    """Returns whether a column's values look like serial numbers.

    They must be whole numbers that are mostly consecutive, or that all have the same length of six or more digits.
    """
    found = np.unique(numbers[~np.isnan(numbers)])
    return len(found) > 1 and not (found % 1).any() and bool(np.median(np.diff(found)) == 1 or _have_digits(found, 6))


def find_patients(surveys: Sequence[Survey], categorical: Collection[str]) -> Survey | None:
    """Returns the column that identifies patients who have several rows, or None if no column seems to do so.

    A column qualifies by its name, or because other columns stay constant among the rows that share one of its values.

    Args:
        surveys: the candidate columns, which must all come from the same files.
        categorical: the `name_key` of each column that the user has declared as categories. Such a column qualifies
            only by its name.
    """
    found, varying = [], _VaryingColumns(surveys)
    for survey in surveys:
        if survey.different <= FEW:
            continue
        units = survey.units
        sizes = np.unique(units, return_counts=True)[1]
        rows, count = len(units), len(sizes)
        if count == rows:
            continue
        coarse = sizes.max() > min(1000, rows / 10) or (survey.are_numbers and survey.different < _MANY)
        if names_patients(survey.name):
            found.append((3, count, survey))
        elif name_key(survey.name) in categorical or coarse:
            continue
        elif rows - count >= max(_MANY, rows / 10) and _determined(survey, varying) >= 2 - _names_rows(survey.name):
            found.append((1 + (not survey.are_numbers or _is_dense(survey.numbers)), count, survey))
        elif _names_rows(survey.name) and _MANY * count >= rows >= 1.1 * count and _words(survey.name).endswith("id"):
            found.append((0, count, survey))
    # If two columns are named like a patient's identifier, the one with fewer groups wins, because it also keeps the
    # other's groups together.
    return max(found, key=lambda one: (one[0], -one[1] if one[0] == 3 else one[1]))[2] if found else None


class _VaryingColumns:
    """Compares pairs of rows in all columns at once, so that a wide table needs no loop over pairs of columns.

    It leaves out each column that hardly varies, which is constant within any group and so proves nothing.
    """

    def __init__(self, surveys: Sequence[Survey]) -> None:
        self._all = surveys

    @cached_property
    def _surveys(self) -> list[Survey]:
        def varies(survey: Survey) -> bool:
            by_site = [np.bincount(survey.rows[survey.sites == site]) for site in range(len(survey.files))]
            return bool(min((counts**2).sum() / counts.sum() ** 2 for counts in by_site) <= 0.7)

        return [*filter(varies, self._all)]

    @cached_property
    def _cells(self) -> np.ndarray:
        """Returns the index of each cell's text, in an array of shape (rows, columns)."""
        return np.column_stack([survey.rows for survey in self._surveys])

    @cached_property
    def _are_measurements(self) -> np.ndarray:
        return np.array([survey.different > FEW and survey.are_numbers for survey in self._surveys], bool)

    def constant(self, ones: np.ndarray, others: np.ndarray, *, measurements: bool) -> Iterator[Survey]:
        """Yields the measurements, or else the other columns, that are equal in at least 98 % of these pairs of rows.

        Most columns drop out after the first few pairs. If most do not, the caller stops within the first few columns.
        """
        for block in np.split(np.flatnonzero(self._are_measurements == measurements), [2 * _CONSTANTS_MAX]):
            left, misses, at = block, np.zeros(len(block), int), 0
            while len(left) and at < len(ones):
                first, second = (self._cells[rows[at : at + _PAIRS_AT_ONCE]].take(left, 1) for rows in (ones, others))
                misses, at = misses + (first != second).sum(0), at + _PAIRS_AT_ONCE
                stays = misses <= 0.02 * len(ones)
                left, misses = left[stays], misses[stays]
            yield from (self._surveys[place] for place in left)


def _determined(key: Survey, columns: _VaryingColumns) -> int:
    """Counts, up to two, the columns that are constant within each group of rows that share a value of `key`.

    A high count suggests that `key` identifies patients, whose sex and birth year never change. Columns that hardly
    vary or merely recode `key` do not count.

    If all counted columns hold labels, they count as one, because a diagnosis also determines its chapter and its
    specialty. This does not apply if `key` holds serial numbers. If `key` holds text, which may be names, one constant
    measurement counts as two.
    """
    units = key.units
    order = np.argsort(units, kind="stable")
    pairs = np.flatnonzero(units[order][1:] == units[order][:-1])
    pairs = pairs[:: 1 + len(pairs) // _PAIRS_MAX]
    ones, others, firsts = order[pairs], order[pairs + 1], np.unique(units, return_index=True)[1]

    def count(constant: Iterator[Survey]) -> int:
        examined = islice((survey for survey in constant if survey is not key), _CONSTANTS_MAX)
        own = (one for one in examined if not (key.are_numbers and _follows(key.numbers[firsts], one, firsts)))
        return len([*islice(own, 2)])

    measurements, labels = (count(columns.constant(ones, others, measurements=kind)) for kind in (True, False))
    if measurements and not key.are_numbers:
        return 2
    is_telling = measurements or (labels and key.are_numbers and _is_dense(key.numbers))
    return min(measurements + labels, 2 if is_telling else 1)


def _follows(numbers: Numbers, survey: Survey, rows: np.ndarray) -> bool:
    """Returns whether the column `survey` is a mere recoding of `numbers`, as an age group is of the age.

    When the rows are sorted by `numbers`, such a column nearly always moves in one direction, or changes its label only
    a few times.

    Args:
        rows: the index of the row to which each of the numbers belongs.
    """
    order = rows[np.argsort(numbers, kind="stable")]
    if not survey.are_numbers:
        return bool((np.diff(survey.rows[order]) != 0).sum() <= 2 * survey.different < len(order))
    steps = np.diff(survey.numbers[order])
    return bool(min((steps > 0).sum(), (steps < 0).sum()) <= len(steps) / 10)


def repeated_patients(name: str, column: pa.Array) -> bool:
    """Returns whether a column seems to identify patients of whom some have several rows.

    The column must be named like a patient's identifier, and have many distinct values, at least two of which repeat.
    """
    if not names_patients(name):
        return False
    counts = column.filter(np.asarray(column.cast(pa.string()).fill_null("")) != "").value_counts().field("counts")
    return len(counts) > FEW and (np.asarray(counts) > 1).sum() > 1
