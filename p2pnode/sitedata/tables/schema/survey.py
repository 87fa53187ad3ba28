"""Examines the raw cells of one column across several table files, before a schema says how to interpret them."""

import re
from collections.abc import Sequence
from functools import cached_property

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from p2pnode.config.data_schema import Column, tidy, value_key
from p2pnode.errors import ConfigError
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.reading.cells import MISSING, NO_NUMBER
from p2pnode.sitedata.tables.reading.values import Values, are_among, are_numbers, distinct, matching
from p2pnode.sitedata.tables.schema.missing_codes import NO_VALUE

FEW = 10
"""A column with at most this many distinct values is taken for classes or codes, and not for a quantity or an
identifier.
"""

DATE = r"^[0-9]{1,4}[-./][0-9]{1,2}[-./][0-9]{1,4}([ T].*)?$"

_WITH_UNIT = r"^([<>≤≥~$€£('=\x22-]|[A-Z]{3}\s)*\s*[0-9][0-9.,]*[\s\xa0]*[\pL%€$£°/)\x22-]{0,6}$"
_OPTIONS = r"^[0-9]{1,2}( ?[,;|] ?[0-9]{1,2})*$"
_CODES_MAX = 20
_REPEATED = 3
"""In a column with few distinct numbers, a text that occurs in at least this many rows is taken for a code, and not for
a typing error.

A column also needs this many cells such as "1,3" before they are taken for lists of ticked options.
"""


class Survey:
    """Holds the raw cells of one column from several table files, and describes them for the inference of a schema.

    The rows of the files follow one another, in the order of the files.

    Attributes:
        texts: the distinct texts of the column, including those that stand for an empty cell.
        rows: the index in `texts` of each row's cell.
        different: the number of distinct texts that do not stand for an empty cell.

    Raises:
        ConfigError: if a file lacks the column, or if the column's cells cannot be read.
    """

    def __init__(self, files: Sequence[Values], name: str) -> None:
        self.files, self.name = files, name
        self.texts, self.rows = distinct(pa.concat_arrays([one.cells.column(name).cast(pa.string()) for one in files]))
        self._present = ~are_among(self.texts, MISSING)
        self._counts = np.bincount(self.rows)
        self.different = int(self._present.sum())

    @property
    def sites(self) -> NDArray[np.int64]:
        """Returns for each row the index of the file from which it comes."""
        return np.repeat(np.arange(len(self.files)), [len(file.cells.rows) for file in self.files])

    @cached_property
    def filled(self) -> NDArray[np.bool_]:
        """Returns for each row whether its cell has a value, and not a blank or a text such as "NA"."""
        return self._present[self.rows]

    @property
    def units(self) -> NDArray[np.int64]:
        """Returns a group number for each row, which is equal for the rows of one file that have the same text in this
        column.

        A row with a missing value forms a group of its own. If the column identifies patients, each group is one
        patient.
        """
        known = ~self.among(NO_NUMBER)[self.rows]
        return np.where(known, self.sites * len(self.texts) + self.rows, -1 - np.arange(len(self.rows)))

    def share_matching(self, pattern: str) -> float:
        """Returns the share, from 0 to 1, of the column's distinct non-empty texts that match the regular
        expression.
        """
        return float((matching(self.texts, pattern) & self._present).sum() / max(1, self.different))

    def among(self, words: frozenset[str]) -> NDArray[np.bool_]:
        """Returns for each distinct text whether its lower-case form is one of the `words`, which are no numbers."""
        found = np.zeros(len(self.texts), bool)
        found[~self._numeric] = are_among(self._no_numbers, words)
        return found

    def words(self, among: frozenset[str]) -> list[str]:
        """Returns the column's texts whose lower-case form is in `among`, with one spelling for each word."""
        found = self.texts.filter(listed).to_pylist() if (listed := self.among(among)).any() else []
        return list({value_key(text): text for text in found}.values())

    @cached_property
    def _numeric(self) -> NDArray[np.bool_]:
        """Returns for each distinct text whether it spells a number, with either decimal mark."""
        numeric = are_numbers(self.texts, "point").copy()
        numeric[~numeric] = are_numbers(self.texts.filter(~numeric), "comma")
        return numeric

    @cached_property
    def _no_numbers(self) -> pa.Array:
        return self.texts.filter(~self._numeric)

    @cached_property
    def are_options(self) -> bool:
        """Returns whether cells such as "1,3" list the ticked options of a multiple-choice question, and are not
        decimal numbers.

        The options within a cell must be in rising order. At least half of the options that follow a separator must
        also come first in some cell.
        """
        if self._counts[matching(self.texts, "[,;|]")].sum() < max(_REPEATED, self.filled.sum() / 20):
            # So few cells with a separator are just a few decimals among whole numbers.
            return False
        texts = self.texts.filter(~self.among(NO_NUMBER | NO_VALUE))
        if not matching(texts, _OPTIONS).all():
            return False
        cells = [[*map(int, re.findall("[0-9]+", text))] for text in texts.to_pylist()]
        later = {option for cell in cells for option in cell[1:]}
        # Endings such as ",5" and ",25" are halves and quarters, and a list of options would be in rising order.
        if later <= {5, 25, 50, 75} or any(cell != sorted(set(cell)) for cell in cells):
            return False
        return 2 * len(later & {cell[0] for cell in cells}) >= len(later)

    @cached_property
    def are_numbers(self) -> bool:
        """Returns whether the column is meant to hold numbers and not categories, even if some of its cells are not
        valid numbers.

        A typing error or a unit in a column of numbers must be refused later. It must not turn the column into
        categories.
        """
        if self.are_options:
            return False
        numbers, meant = self._numeric, ~self.among(NO_NUMBER | NO_VALUE)
        if not (meant & ~numbers).any():
            return bool(meant.any())
        texts = meant & ~numbers & ~matching(self.texts, r"(?i)^(no|nil|[<>≤≥].*)$")
        few = self.different <= _CODES_MAX and not (numbers & matching(self.texts, r"[.,][0-9]*[1-9]")).any()
        # A repeated text among few whole numbers marks categories, such as the stages 1, 2, 3 and 4a.
        if few and (self._counts[texts] >= _REPEATED).any():
            return False
        if self.different > FEW:
            # The pattern for units is slow to compile, so it is spared the texts that cannot match.
            numbers, doubtful = numbers.copy(), ~numbers & matching(self.texts, "[0-9]") & ~matching(self.texts, DATE)
            numbers[doubtful] = matching(self.texts.filter(doubtful), _WITH_UNIT)
        return bool(2 * self._counts[numbers].sum() > self._counts[meant].sum())

    @cached_property
    def numbers(self) -> Numbers:
        """Returns the number in each row's cell, or NaN if the cell holds no number."""
        return self._read(Column(name=self.name))

    def read(self, column: Column) -> Numbers:
        """Returns one number for each row of all files, by interpreting its cell as the schema's `column` prescribes.

        Unlike `Values.of`, it raises no error, because the later check of each table reports bad cells. A text in a
        column of numbers gives NaN. Any other bad cell gives NaN for all rows of its file.
        """
        is_plain = not (column.categories or column.missing or column.zero) and column.above is None
        return self.numbers if is_plain else self._read(column)

    def _read(self, column: Column) -> Numbers:
        if not column.categories:
            odd = self.texts.filter(self._present & ~self._numeric).to_pylist()
            odd = [text for text in odd if text.lower() not in map(str.lower, column.zero)]
            column = column.model_copy(update={"missing": (*column.missing, *odd)})

        def of(file: Values) -> Numbers:
            try:
                return file.of(column)
            except ConfigError:
                return np.full(len(file.cells.rows), np.nan)

        return np.concatenate([of(file) for file in self.files])

    @cached_property
    def _keys(self) -> NDArray[np.object_]:
        """Returns each distinct text in the normal form that different spellings of a category share."""
        return np.array([value_key(text) for text in self.texts.to_pylist()], object)

    def rows_of(self, key: str) -> NDArray[np.bool_]:
        """Returns for each row whether its cell is the category with this key, which is the normal form from
        `value_key`.
        """
        return np.asarray(self._keys == key)[self.rows]

    def sizes(self, units: NDArray[np.int64] | None = None) -> dict[str, int]:
        """Returns the number of rows that each category has, by the category's key.

        Args:
            units: a group number for each row. The rows of one group then count once for each category.
        """
        keys, key_of_text = np.unique(self._keys, return_inverse=True)
        found = key_of_text[self.rows]
        if units is not None:
            found = np.unique(units * len(keys) + found) % len(keys)
        return dict(zip(keys, np.bincount(found, minlength=len(keys)).tolist(), strict=True))

    @cached_property
    def categories(self) -> dict[str, str]:
        """Returns the column's categories, as a mapping from each one's normalised key to its most frequent spelling.

        The mapping is sorted by key, and leaves out empty cells. A whole number is spelt as its key.
        """
        found: dict[str, str] = {}
        for index in np.argsort(-self._counts, kind="stable"):
            if self._present[index] and (key := self._keys[index]):
                found.setdefault(key, key if key.lstrip("-").isdecimal() else tidy(self.texts[index].as_py()))
        # A sign such as "-" stands for an empty cell, unless the column also has its opposite, "+".
        if "+" not in found:
            found = {key: text for key, text in found.items() if key not in NO_NUMBER or key.isalpha()}
        return dict(sorted(found.items(), key=lambda item: item[0].zfill(20) if item[0].isdecimal() else item[0]))
