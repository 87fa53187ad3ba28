"""Distinguishes people's names from the labels of categories, as far as their spelling allows."""

import re
from collections.abc import Collection

import numpy as np
import pyarrow as pa

from p2pnode.sitedata.tables.reading.values import matching
from p2pnode.sitedata.tables.schema.survey import FEW, Survey
from p2pnode.system.user_text import quoted_name

_WORD = r"(\p{Lu}'|Ma?c)?\p{Lu}\p{Ll}+(-\p{Lu}\p{Ll}+)?"
_FULL_NAME = (
    r"^(\p{Lu}\p{Ll}+(-\p{Lu}\p{Ll}+)?|(\p{Lu}\.)+),? (\p{Lu}\. |(van|von|de[nlr]?|da|di) )*\p{Lu}[\pL'-]*\p{Ll}$"
    rf"|^{_WORD}(, ?\p{{Lu}}{{1,2}}|,? (\p{{Lu}}\. ?)+)$"  # This matches "Okafor, C."
    r"|^[\p{Lu}'-]{3,}(, ?|\^)\p{Lu}[\pL.]*( \p{Lu}\.?)?$"  # This matches "OKAFOR, CHIDI".
)

_LABEL_WORD = re.compile(
    r"never|ever|current(ly)?|former(ly)?|ex|non|not|yes|previous(ly)?|past|daily|weekly|monthly|always|often|rarely"
    r"|sometimes|very|somewhat|strongly|(dis)?agree|poor|fair|mild|moderate|severe|(ab)?normal|high(er)?|lower|upper"
    r"|medium|middle|left|right|both|full|part(ial)?|time|positive|negative|acute|chronic|stable|primary|secondary"
    r"|private|public|self|own|home|hospital|clinic|care|unit|department|room|school|college|degree|urban|rural"
    r"|smok(er|es|ing)|drinker|user?|disease|syndrome|virus|cancer|failure|pain|angina|infection|stroke|injury|blood"
    r"|heart|lung|cell|risk|type|stage|grade|group|class|control|placebo|dose|surgery|medicine|emergency|elective"
    r"|single|alive|dead|(fe)?male|general|standard|(north|south)(east|west|ern)|(east|west)ern|central|hispanic"
    r"|(mon|tues|wednes|thurs|fri|satur|sun)day|(jan|febr)uary|(septem|octo|novem|decem)ber"
    r"|\w{4,}((?<![mfde])(?<![fd]r)ed|tion|sion|ment|ness|ity|ance|ency|ology|itis|osis|oma|[ae]mia|[eo]c?tomy|therapy|ive|ous|ical|ican)"
    r"|asian|caucasian"
)
"""This pattern matches words that are common in the labels of categories, and are hardly ever a person's name."""

_NOBODY = frozenset({"other", "others", "unknown", "none", "missing", "not recorded"})
"""These lower-case values name no person, but may also occur in a column of names. The checks for names ignore them."""

_PLACES_AND_THINGS = re.compile(
    r"(?i)city|town|country|county|region|state|site|cent(er|re)|hospital|ward|place|drug|medic|treat|diagnos|type"
    r"|colou?r|species|brand|product|language|race|ethnic|religion|job|occupation|nation|month|day"
)
_SEVERAL = 5


def _is_label(text: str) -> bool:
    """Returns whether the text contains a word that is typical of a category's label, such as "former" or "severe"."""
    return any(_LABEL_WORD.fullmatch(word) for word in re.findall(r"\w+", text.lower()))


def _look_like(pattern: str, texts: Collection[str]) -> bool:
    """Returns whether the texts look like people's names of the form that the regular expression describes.

    At least 80 % of the texts must match, and at most half may contain a word that is typical of a category's label.
    """
    if not texts or matching(pa.array([*texts], pa.string()), pattern).mean() < 0.8:
        return False
    return 2 * sum(map(_is_label, texts)) <= len(texts)


def _candidates(texts: Collection[str]) -> list[str]:
    """Returns the texts that could be names, by dropping placeholders such as "unknown" and "other"."""
    return [text for text in texts if text.lower() not in _NOBODY]


def are_full_names(survey: Survey) -> bool:
    """Returns whether the values of a column look like people's full names. It judges only columns with 5 to 50
    distinct values.

    Labels such as "North East" also consist of two capitalised words. Unlike names, they mostly share words with each
    other.
    """
    if not _SEVERAL <= survey.different <= 5 * FEW:
        return False
    texts = _candidates(survey.categories.values())
    words = [word for text in texts for word in text.split()]
    varied = len(set(words)) > 0.7 * len(words) or survey.different > FEW
    return varied and _look_like(_FULL_NAME, texts)


def mentions_somebody(text: str) -> bool:
    """Returns whether a phrase seems to contain a person's full name, as "consent via Maria Lopez" does.

    It looks for two adjacent capitalised words that are neither a category's label nor part of the name of a disease or
    test.
    """
    words = re.findall(r"\w+(?:['-]\w+)*|[^\w\s]", text)
    if not any(word.islower() and len(word) > 2 and word not in {"and", "the", "for"} for word in words):
        return False  # A heading capitalises all other words.
    capital = [word[0].isupper() and word[-1].islower() for word in words]
    return any(
        capital[i] and capital[i + 1] and not _is_label(" ".join(words[i : i + 2])) and not _is_eponym(words[i + 2 :])
        for i in range(len(words) - 1)
    )


def _is_eponym(following: list[str]) -> bool:
    """Returns whether the words that follow a name begin with one such as "disease" or "score", so that the name
    denotes a thing.
    """
    return bool(following and re.fullmatch(r"disease|syndrome|virus|\w+oma|score|scale|test", following[0].lower()))


def doubt(survey: Survey, categories: Collection[str]) -> str | None:
    """Returns a warning if the categories that a schema will list for a column may be people's names, and else None.

    It covers names that are too few or too short to be recognised with certainty, so that their column stays in the
    schema.
    """
    texts = _candidates(categories)
    if len(texts) < 2:
        return None
    words = [word for text in texts for word in text.split()]
    full = len(set(words)) > 0.75 * len(words) and _look_like(_FULL_NAME, texts)
    single = (
        _look_like(f"^{_WORD}$|{_FULL_NAME}", texts)
        and len(set(words)) == len(words)
        and not _PLACES_AND_THINGS.search(survey.name)
        and (len(texts) >= _SEVERAL or _each_at_one_site(survey))
    )
    if not (full or single):
        return None
    return (
        f"column {survey.name!r}: all members will see its values, which may be people's names. If they are, add "
        f"--ignore {quoted_name(survey.name)}"
    )


def _each_at_one_site(survey: Survey) -> bool:
    """Returns whether there are several files and each of the column's values occurs in only one, as the names of a
    site's staff do.
    """
    sites = survey.sites
    keys = survey.categories.keys() - _NOBODY
    return len(survey.files) > 1 and all(len(np.unique(sites[survey.rows_of(key)])) == 1 for key in keys)
