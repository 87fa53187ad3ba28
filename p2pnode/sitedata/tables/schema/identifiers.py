"""Finds the columns that name or number rows instead of describing them, and the one that identifies a patient."""

import re
from collections.abc import Collection, Sequence

import numpy as np
import pyarrow as pa

from p2pnode.config.data_schema import name_key
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.schema import people
from p2pnode.sitedata.tables.schema.sharing import PLAIN
from p2pnode.sitedata.tables.schema.survey import DATE, FEW, Survey

_PERSON = "patient(en)?|pat|pt|u?subj(ect)?|participant|proband|person|client|customer|member|user|student|employee"
_NUMBER = "id|ident(ifier)?|nr|no|num|numm?[be]?er|code|key"

# The patterns are for `_words`.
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
"""The days since 1900 (Excel), 1960 (SAS, Stata) or 1970 (R) of recent dates."""

_SECONDS = ((9e8, 2.5e9), (1.3e10, 1.45e10), (9e11, 2.5e12))
"""Recent times in seconds since 1960 or 1970, in seconds since 1582 (SPSS), and in milliseconds."""

_DAY = 86_400

_CODED = re.compile(
    r"(.* )?(type|category|class|group|race|ethnicity|region|state|country|site|cent(er|re)|hospital|clinic|ward"
    r"|department|diagnosis|icd ?[0-9]*|drg|occupation|status|insurance|id|code)"
)

_MANY = 20
_SURE_ROWS = 50
"""From so many rows on, a counter is left out. A shorter one gets a note."""

_PAIRS_MAX = 300


def _words(name: str) -> str:
    return " ".join(re.findall(r"[^\W_]+|#", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()))


def names_patients(name: str) -> bool:
    return _PATIENT.fullmatch(_words(name)) is not None


def _names_rows(name: str) -> bool:
    return names_patients(name) or _IDENTIFIER.fullmatch(_words(name)) is not None


def why_no_feature(survey: Survey, *, is_group: bool) -> str | None:
    """Why a model should not see this column; None if it may."""
    many, words = survey.different > FEW, _words(survey.name)
    if is_group and (not survey.are_numbers or _names_rows(survey.name) or _is_dense(survey.numbers)):
        return "it groups the rows of a patient"
    if many and _names_rows(survey.name):
        return "it looks like an identifier. If it is a measurement, rename it"
    if survey.share_matching(_DATES) > (0.95 if survey.are_numbers else 0.5) or (
        survey.are_numbers and _are_stored_dates(survey)
    ):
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
    """Whether the numbers lie close together where programs store recent dates. Few measurements do."""
    numbers = survey.numbers[~np.isnan(survey.numbers)]
    if survey.different <= FEW or not len(numbers):
        return False
    low, high = np.percentile(numbers, [2, 98])
    return any(first <= low and high <= min(last, 1.5 * low) for first, last in (_DAYS, *_SECONDS))


def _are_stored_dates(survey: Survey) -> bool:
    """Whether the numbers are whole days in seconds, or both their range and their name suggest dates."""
    if survey.different <= FEW:
        return False
    numbers = survey.numbers[~np.isnan(survey.numbers)]
    midnights = len(numbers) > 0 and np.median(np.abs(numbers)) > 1000 * _DAY and not (numbers % _DAY).any()
    return bool(midnights or (_DATED.fullmatch(_words(survey.name)) and _counts_time(survey)))


def may_be_codes(survey: Survey, found: Numbers) -> bool:
    """Whether these different numbers of a column may stand for categories without an order."""
    if len(found) < 3 or (found % 1).any():
        return False
    few = len(found) <= FEW and found[0] >= 0 and found[-1] <= FEW + 2
    return bool(few or (len(found) <= 10 * FEW and _CODED.fullmatch(_words(survey.name))))


def is_count(survey: Survey, cells: Numbers) -> bool:
    """Whether a column looks like a count: it has 0, 1, 2 and so on, each in fewer rows, and no name of a code."""
    values, rows = np.unique(cells[~np.isnan(cells)], return_counts=True)
    falls = np.array_equal(values, np.arange(len(values))) and bool((np.diff(rows) < 0).all())
    return falls and not _CODED.fullmatch(_words(survey.name))


def doubt(survey: Survey) -> str | None:
    """A note on a column of numbers that stays a feature, but may be none."""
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
            f"--group {survey.name!r}"
        )
    remedy = f"If it is no measurement, add --ignore {survey.name!r}"
    return kind and f"column {survey.name!r} counts as a quantity, but looks like {kind}. {remedy}"


def _numbers_patients(survey: Survey) -> bool:
    """Whether consecutive numbers come in blocks of rows, or equally often."""
    units = survey.units
    counts = np.unique(units, return_counts=True)[1]
    if len(units) < 1.2 * len(counts) or not _is_dense(survey.numbers) or re.search("year|time|day|week", survey.name):
        return False
    blocks = (np.diff(units) != 0).sum() + 1 == len(counts) and not 1 < np.nanmin(survey.numbers) < 100
    return bool(blocks or (len(counts) >= _MANY and counts.min() == counts.max()))


def _numbering(survey: Survey) -> str | None:
    """What whole numbers are if no measurement would give them."""
    known = ~np.isnan(survey.numbers)
    numbers, sites = survey.numbers[known], survey.sites[known]
    if not len(numbers) or (numbers % 1).any():
        return None
    parts = [numbers[sites == site] for site in np.unique(sites)]
    if any(len(np.unique(part)) < 0.98 * len(part) for part in parts):
        return None
    if _have_digits(numbers, 8):
        return "an identifier, a phone number or a time stamp"
    # Measurements in so narrow a range would have so many equal pairs.
    pairs = sum(len(part) ** 2 / (4 * np.subtract(*np.percentile(part, [75, 25])) + 2) for part in parts)
    repeats = sum(len(part) - len(np.unique(part)) for part in parts)
    if pairs > 8 + 10 * repeats or all((np.diff(part) > 0).all() and _is_even(part) for part in parts):
        return "a row counter or an identifier"
    return None


def _have_digits(numbers: Numbers, least: int) -> bool:
    """Whether all are equally long, and have at least so many digits."""
    return bool(numbers.min() >= 10 ** (least - 1) and len(f"{numbers.min():.0f}") == len(f"{numbers.max():.0f}"))


def _is_even(numbers: Numbers) -> bool:
    """Whether they spread evenly over their range, as drawn identifiers do and measurements hardly ever."""
    ordered = np.sort(numbers)
    even = np.linspace(ordered[0], ordered[-1], len(ordered))
    return bool(np.abs(ordered - even).max() <= (ordered[-1] - ordered[0]) * 1.7 / len(ordered) ** 0.5)


def _is_dense(numbers: Numbers) -> bool:
    """Whether they are whole numbers that fill most of their range, or long ones."""
    found = np.unique(numbers[~np.isnan(numbers)])
    return len(found) > 1 and not (found % 1).any() and bool(np.median(np.diff(found)) == 1 or _have_digits(found, 6))


def find_patients(surveys: Sequence[Survey], categorical: Collection[str]) -> Survey | None:
    """The column whose repeated values stand for one patient each.

    Its name tells, or other columns never change while it stays the same.

    Args:
        surveys: of the same files.
        categorical: the `name_key` of columns that only their name can make the patients'.
    """
    found = []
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
        elif rows - count >= max(_MANY, rows / 10) and _determined(survey, surveys) >= 2 - _names_rows(survey.name):
            found.append((1 + (not survey.are_numbers or _is_dense(survey.numbers)), count, survey))
        elif _names_rows(survey.name) and _MANY * count >= rows >= 1.1 * count and _words(survey.name).endswith("id"):
            found.append((0, count, survey))
    # Of two named ones, the coarser keeps the other's rows together, too.
    return max(found, key=lambda one: (one[0], -one[1] if one[0] == 3 else one[1]))[2] if found else None


def _determined(key: Survey, surveys: Sequence[Survey]) -> int:
    """How many columns are constant where this one is, and are no mere recoding of it.

    Labels alone count as one: a diagnosis also determines its chapter and its specialty. For a column of text, one
    measurement counts as two, as the text may be names.
    """
    units = key.units
    order = np.argsort(units, kind="stable")
    pairs = np.flatnonzero(units[order][1:] == units[order][:-1])
    pairs = pairs[:: 1 + len(pairs) // _PAIRS_MAX]
    ones, others, firsts = order[pairs], order[pairs + 1], np.unique(units, return_index=True)[1]
    found = []
    for survey in surveys:
        if survey is key or (survey.rows[ones] != survey.rows[others]).mean() > 0.02:
            continue
        by_site = [np.bincount(survey.rows[survey.sites == site]) for site in range(len(survey.files))]
        if min((counts**2).sum() / counts.sum() ** 2 for counts in by_site) > 0.7:  # it hardly varies anyway
            continue
        if not (key.are_numbers and _follows(key.numbers[firsts], survey, firsts)):
            found.append(survey.are_numbers and survey.different > FEW)
    if any(found) and not key.are_numbers:
        return max(2, len(found))
    return len(found) if any(found) or (key.are_numbers and _is_dense(key.numbers)) else min(1, len(found))


def _follows(numbers: Numbers, survey: Survey, rows: np.ndarray) -> bool:
    """Whether a column rises, falls or changes in few steps with these numbers, as an age group does with the age."""
    order = rows[np.argsort(numbers, kind="stable")]
    if not survey.are_numbers:
        return bool((np.diff(survey.rows[order]) != 0).sum() <= 2 * survey.different < len(order))
    steps = np.diff(survey.numbers[order])
    return bool(min((steps > 0).sum(), (steps < 0).sum()) <= len(steps) / 10)


def repeated_patients(name: str, column: pa.Array) -> bool:
    """Whether a column is named like a patient's identifier, and has some of many values twice."""
    if not names_patients(name):
        return False
    counts = column.filter(np.asarray(column.cast(pa.string()).fill_null("")) != "").value_counts().field("counts")
    return len(counts) > FEW and (np.asarray(counts) > 1).sum() > 1
