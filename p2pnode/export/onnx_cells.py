"""Says how the ONNX graph of a table reads cells, so that it agrees with `Values.of` or gives no prediction.

`predict` compares texts by `value_key`, which no ONNX operator can compute. So the graph looks each text up in a list
of spellings. In a column with `other`, an unlisted text counts as `other` only if it cannot be another spelling of a
listed one.
"""

import re
import unicodedata
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import groupby
from pathlib import Path

import numpy as np
import pyarrow as pa

from p2pnode.config.data_schema import OTHER, Column, value_key
from p2pnode.sitedata.tables.reading.cells import MISSING, NO_NUMBER, Cells
from p2pnode.sitedata.tables.reading.values import Values, are_numbers

NO_VALUE = 1e38
"""Stands for a missing value in a column where NaN, the empty cell, means 0. No table may have so large a number."""

_USUAL_MARKS = ("NaN", "#N/A", "<NA>")
"""Marks of an empty cell whose usual letter case no rule gives."""

_ALIKE = {" ": " +", "'": "['’]", "-": "[-−]", ".": "[.,]"}
"""The patterns of the characters that `value_key` also makes from others."""

_KEYS_PER_PATTERN = 50
"""With thousands of them in one pattern, RE2 runs out of memory for its automaton."""

_HANGUL_JAMO = range(0x1100, 0x1200)
"""These letters combine with their neighbours, as accents do."""


def spellings(column: Column) -> dict[str, int | None]:
    """The texts that the graph knows in a column of categories. Each has its category's index, or None if it is empty.

    They are the categories, aliases and marks of an empty cell: as written, in lower case, in upper case, and with a
    capital first letter in the first word or in each. A whole number may end in `.0`. The name `OTHER` always works
    for the values that a column with `other` does not list.
    """
    texts = sorted({variant for text in _listed(column) for variant in _variants(text)})
    cells = Cells(Path(), [column.name], [pa.array(texts)], np.arange(len(texts)))
    indices = Values(cells).of(column.model_copy(update={"other": True}))
    known = {
        text: None if np.isnan(index) else int(index)
        for text, index in zip(texts, indices, strict=True)
        if index != len(column.categories)  # a change of case can make another word, as of the Turkish ı
    }
    return {OTHER: len(column.categories), **known} if column.other else known


def _listed(column: Column) -> tuple[str, ...]:
    return (*column.categories, *column.aliases, *column.missing, *NO_NUMBER, *_USUAL_MARKS)


def _variants(text: str) -> Iterator[str]:
    yield from (text, text.lower(), text.upper(), text.capitalize(), text.title())
    if _is_whole_number(key := value_key(text)):
        yield from (key, f"{key}.0")


def _is_whole_number(key: str) -> bool:
    return re.fullmatch("-?[0-9]+", key) is not None


def doubtful_patterns(column: Column) -> list[str]:
    """RE2 patterns of which one matches each text that `predict` reads as a listed one. A few others match, too."""
    keys = sorted({_key_pattern(value_key(text)) for text in _listed(column)})
    groups = ("|".join(keys[at : at + _KEYS_PER_PATTERN]) for at in range(0, len(keys), _KEYS_PER_PATTERN))
    return [f"(?s).*[^{_stable_characters()}].*", *(rf"(?i) *(?:{group})\.? *" for group in groups)]


def _key_pattern(key: str) -> str:
    pattern = "".join(_ALIKE.get(character, _escaped(ord(character))) for character in key)
    return f"{'[-−+]' if key == '0' else '[+]'}?{pattern}(?:[.,]0*)?" if _is_whole_number(key) else pattern


@cache
def _stable_characters() -> str:
    """The ranges of the characters that `value_key` changes at most in their letter case, wherever they stand."""
    runs = (list(codes) for stable, codes in groupby(range(0x10000), _is_stable) if stable)
    return "".join(f"{_escaped(run[0])}-{_escaped(run[-1])}" for run in runs)


def _is_stable(code: int) -> bool:
    character = chr(code)
    return (
        character.isprintable()
        and unicodedata.is_normalized("NFKC", character)
        and len(character.casefold()) == 1
        and not unicodedata.category(character).startswith("M")
        and code not in _HANGUL_JAMO
    )


def _escaped(code: int) -> str:
    return rf"\x{{{code:x}}}"


def number_texts(column: Column) -> dict[str, float | None]:
    """What to feed for each text in a column of numbers that is no number, by its lower case. None stands for NaN."""
    no_value = NO_VALUE if "" in column.zero else None
    found: dict[str, float | None] = dict.fromkeys((*sorted(NO_NUMBER), *_words(column.missing)), no_value)
    found |= dict.fromkeys(sorted(MISSING))
    return found | dict.fromkeys(filter(None, _words(column.zero)), 0.0)


def _words(codes: Iterable[str]) -> list[str]:
    texts = pa.array(codes, pa.string())
    return [text.lower() for text in texts.filter(~are_numbers(texts, "point")).to_pylist()]
