"""Interprets a table's cells as numbers and categories. It refuses an ambiguous cell, and never guesses its value.

Each distinct text of a column is interpreted only once.
"""

from collections.abc import Sequence
from functools import cached_property, lru_cache
from typing import Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from p2pnode.config.data_schema import MAGNITUDE_MAX, Column, value_key
from p2pnode.errors import ConfigError
from p2pnode.sitedata.tables.reading.cells import MISSING, NO_NUMBER, Cells
from p2pnode.sitedata.wording import listed
from p2pnode.system.user_text import quoted_name

type DecimalMark = Literal["point", "comma"]

_SPACES = " '’\xa0\u202f\u2009"
_MARKS: dict[DecimalMark, tuple[str, str]] = {"point": (".", ","), "comma": (",", ".")}
"""This table gives, for each way of writing numbers, the decimal mark and the separator between thousands."""

_EITHER = r"^[-+−]?[1-9][0-9]{0,2}[.,][0-9]{3}$"
"""This pattern matches numbers such as 1.234 and 1,234, whose value depends on which decimal mark the file uses."""

_PLAIN = r"^-?[0-9]+(\.[0-9]{1,2}|\.[0-9]{4,})?$"
"""This pattern matches the commonest numbers. Their value is clear, and Arrow converts them as they are."""

_LIMIT = r"^([<>]=?|[≤≥]) *[-+−]?[.,]?[0-9]"
"""This pattern matches results such as <0.5, which lie beyond the range that an instrument can measure."""


def matching(texts: pa.Array, pattern: str) -> NDArray[np.bool_]:
    """Returns for each text whether the regular expression, in RE2 syntax, matches anywhere in it."""
    # Arrow compiles the expression at each call, which takes longer than searching a short column.
    if not len(texts):
        return np.zeros(0, bool)
    return np.asarray(pc.match_substring_regex(texts, pattern))


def are_numbers(texts: pa.Array, decimal: DecimalMark) -> NDArray[np.bool_]:
    """Returns for each text whether it spells a number with this decimal mark.

    A number may have a sign, separators between thousands, and an exponent.
    """
    mark, thousands = _MARKS[decimal]
    # A number uses one kind of separator between all its thousands, so the comma of `1 000,000` is a decimal mark.
    whole = f"([0-9]+|[1-9][0-9]{{0,2}}(([{thousands}][0-9]{{3}})+|([{_SPACES}][0-9]{{3}})+))"
    return matching(texts, f"^[-+−]?({whole}([{mark}][0-9]*)?|[{mark}][0-9]+)([eE][-+]?[0-9]{{1,3}})?$")


def are_among(texts: pa.Array, words: frozenset[str]) -> NDArray[np.bool_]:
    """Returns for each text whether its lower-case form is one of the `words`, which must be in lower case."""
    if not len(texts):
        return np.zeros(0, bool)
    return np.asarray(pc.is_in(pc.utf8_lower(texts), _as_array(words)))


@lru_cache(maxsize=32)
def _as_array(words: frozenset[str]) -> pa.Array:
    return pa.array(sorted(words))


def distinct(column: pa.Array) -> tuple[pa.Array, NDArray[np.int32]]:
    """Returns the distinct texts of a column in order of appearance, and for each row the index of its text among them.

    Numbers are converted to text, and a null becomes the empty text.
    """
    texts = column if pa.types.is_string(column.type) else column.cast(pa.string())
    encoded = (texts.fill_null("") if texts.null_count else texts).dictionary_encode()
    return encoded.dictionary, np.asarray(encoded.indices)


class Values:
    """Converts the cells of one table file to numbers, as the columns of a schema prescribe. NaN stands for an empty
    cell.

    Args:
        cells: the table as it was read from the file.
        decimal: the file's decimal mark. With None, the mark is inferred from the cells.
    """

    def __init__(self, cells: Cells, decimal: DecimalMark | None = None) -> None:
        self.cells = cells
        self._decimal, self._delimiter = decimal, cells.delimiter

    def of(self, column: Column) -> NDArray[np.float64]:
        """Returns one number for each row of the file, by interpreting its cell as the schema's `column` prescribes.

        A column of numbers gives the cell's number, and a column of categories or classes gives the index of the cell's
        category or class. A column of events gives 1 for an event and 0 for censoring. A missing value gives NaN.

        Raises:
            ConfigError: if a cell does not fit the column. The message names the file, row and column of the first such
                cell.
        """
        if column.events:
            indices, events = self._categories(column), [*map(column.categories.index, column.events)]
            return np.where(np.isnan(indices), np.nan, np.isin(indices, events))
        if column.categories:
            return self._categories(column)
        numbers = self._numbers(column)
        if column.zero:
            numbers[self._zeros(column) | np.isin(numbers, numbers_among(column.zero))] = 0
        numbers[np.isin(numbers, numbers_among(column.missing))] = np.nan
        if (huge := np.abs(numbers) > MAGNITUDE_MAX).any():
            place = self.cells.place(column.name, int(huge.argmax()))
            raise ConfigError(
                f"{place} is beyond ±{MAGNITUDE_MAX:g}",
                remedy="correct it, or empty the cell",
                code="table.number-too-large",
            )
        return numbers if column.above is None else np.where(np.isnan(numbers), np.nan, numbers > column.above)

    def _zeros(self, column: Column) -> NDArray[np.bool_]:
        """Returns for each row whether its cell is one of the texts that the schema's column lists as meaning 0."""
        texts, rows = distinct(self.cells.column(column.name))
        words = frozenset(map(str.lower, column.zero))
        return are_among(texts, words | MISSING if "" in words else words)[rows]

    def _categories(self, column: Column) -> NDArray[np.float64]:
        """Returns for each row the index of its category, or NaN for a missing value.

        An unlisted value gets the index after the last category if the column allows other values, and raises
        `ConfigError` otherwise.
        """
        known = dict.fromkeys((*NO_NUMBER, *map(value_key, column.missing)), np.nan)
        known |= {value_key(category): index for index, category in enumerate(column.categories)}
        known |= {value_key(alias): known[value_key(category)] for alias, category in column.aliases.items()}
        texts, rows = distinct(self.cells.column(column.name))
        indices = np.array([known.get(value_key(text), len(column.categories)) for text in texts.to_pylist()], float)
        if not column.other and (unknown := indices == len(column.categories)).any():
            further = texts.filter(unknown).to_pylist()[1:]
            others = f"; nor are {listed([text[:60] for text in further])}" if further else ""
            raise ConfigError(
                f"{self.cells.place(column.name, int(unknown[rows].argmax()))} is none of "
                f"{listed(column.categories)}{others}",
                remedy="correct it or empty the cell; the schema of a new network can list it under `categories` or "
                "`aliases`",
                code="table.unknown-category",
            )
        return np.asarray(indices[rows])

    def _numbers(self, column: Column) -> NDArray[np.float64]:
        """Parses the column's cells as numbers. Empty cells, and texts that the schema lists as missing or zero, give
        NaN.

        Raises:
            ConfigError: if a cell is not a number, or if its value depends on a decimal mark that is unknown.
        """
        cells = self.cells.column(column.name)
        if pa.types.is_floating(cells.type):
            return np.array(cells)
        texts, rows = distinct(cells)
        present = ~are_among(texts, NO_NUMBER | {code.lower() for code in (*column.missing, *column.zero)})
        numbers = np.full(len(texts), np.nan)
        if self._decimal != "comma" and matching(filled := texts.filter(present), _PLAIN).all():
            numbers[present] = filled.cast(pa.float64()).to_numpy()
            return np.asarray(numbers[rows])
        wrong = {mark: present & ~are_numbers(texts, mark) for mark in _MARKS}
        likeliest = min(wrong, key=lambda mark: wrong[mark].sum())
        either = present & matching(texts, _EITHER)
        # The numbers of a workbook arrive with points, whichever mark the owner types in its texts.
        has_types = not self._delimiter
        decimal = likeliest if has_types and not either.any() else self._decimal or likeliest
        if wrong[decimal].any():
            raise self._no_number(
                column.name, int(wrong[decimal][rows].argmax()), texts.filter(wrong[decimal]), decimal
            )
        if self._decimal is None and either.any():
            if not any(map(np.any, wrong.values())):
                decimal = self._mark_of_file(column.name, int(either[rows].argmax()))
            elif has_types and decimal == "point" and (commas := either & matching(texts, ",")).any():
                raise self._ambiguous(column.name, int(commas[rows].argmax()))
        numbers[present] = parsed(texts.filter(present), decimal)
        return np.asarray(numbers[rows])

    def _no_number(self, name: str, index: int, texts: pa.Array, decimal: DecimalMark) -> ConfigError:
        """Returns the error that reports the cells of a column of numbers that are not numbers.

        Args:
            name: the name of the column.
            index: the position of the first such cell among the data rows.
            texts: all distinct texts that are not numbers, beginning with the text of that first cell.
            decimal: the decimal mark with which the texts were read.
        """
        further = [text[:60] for text in texts[1:].to_pylist()]
        remedy = "write the number alone, empty the cell, or list it under `missing` in the schema"
        if len(limits := texts.filter(matching(texts, _LIMIT))):
            remedy = (
                f"replace a limit such as {limits[0].as_py()[:60]!r} by a number, in the same way at all sites. As a "
                "missing value it would count as typical, not as extreme"
            )
            if len(limits) < len(texts):
                remedy += ". Correct or empty the other cells"
        return ConfigError(
            f"{self.cells.place(name, index)} is not a number with a decimal "
            f"{decimal}{f'; nor are {listed(further)}' if further else ''}",
            remedy=f"{remedy}. If the column holds codes, add --categories {quoted_name(name)}",
            code="table.not-a-number",
        )

    def _mark_of_file(self, name: str, index: int) -> DecimalMark:
        """Returns the decimal mark for a column whose numbers fit both marks, judging by the file's other columns and
        its delimiter.

        Args:
            name: the name of the column.
            index: the position of a cell, such as 1.234, whose value depends on the mark.

        Raises:
            ConfigError: if the rest of the file does not settle the mark.
        """
        if self._marks_in_use == ["comma"] or (self._marks_in_use == ["point"] and self._delimiter):
            return self._marks_in_use[0]
        if not self._marks_in_use and self._delimiter == "," and "." in self.cells.column(name)[index].as_py():
            return "point"
        raise self._ambiguous(name, index)

    def _ambiguous(self, name: str, index: int) -> ConfigError:
        return ConfigError(
            f"{self.cells.place(name, index)} may have decimals or thousands",
            remedy="name the file's decimal mark by --decimal point or --decimal comma "
            '(in node.toml: decimal = "comma")',
            code="table.ambiguous-decimal-mark",
        )

    @cached_property
    def _marks_in_use(self) -> list[DecimalMark]:
        """Returns the decimal marks that the file is known to use, because one of its text columns fits only that
        mark.
        """
        found = set()
        for cells in self.cells.columns:
            if pa.types.is_string(cells.type):
                texts = cells.unique()
                texts = texts.filter(~are_among(texts, NO_NUMBER))
                if len(fitting := [mark for mark in _MARKS if are_numbers(texts, mark).all()]) == 1:
                    found.add(fitting[0])
        return sorted(found)


def parsed(texts: pa.Array, decimal: DecimalMark) -> NDArray[np.float64]:
    """Converts texts that spell numbers with this decimal mark to floats. `are_numbers` must have accepted each
    text.
    """
    mark, thousands = _MARKS[decimal]
    plain = pc.replace_substring_regex(texts, f"[+{thousands}{_SPACES}]", "")
    return np.asarray(pc.replace_substring(pc.replace_substring(plain, mark, "."), "−", "-").cast(pa.float64()))


def numbers_among(codes: Sequence[str]) -> list[float]:
    """Returns the values of those texts that spell a number with a decimal point, and ignores the other texts.

    The texts are a schema's codes for a missing value or for 0. Comparing by value lets the code "-999" match the cell
    "-999.0".
    """
    if not codes:
        return []
    texts = pa.array(codes, pa.string())
    return [*map(float, parsed(texts.filter(are_numbers(texts, "point")), "point"))]
