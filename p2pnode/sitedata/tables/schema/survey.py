"""One column of several tables, before a schema says how to read it."""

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
"""So few different values are classes or codes rather than a quantity or an identifier."""

DATE = r"^[0-9]{1,4}[-./][0-9]{1,2}[-./][0-9]{1,4}([ T].*)?$"

_WITH_UNIT = r"^([<>≤≥~$€£('=\x22-]|[A-Z]{3}\s)*\s*[0-9][0-9.,]*[\s\xa0]*[\pL%€$£°/)\x22-]{0,6}$"
_OPTIONS = r"^[0-9]{1,2}( ?[,;|] ?[0-9]{1,2})*$"
_CODES_MAX = 20
_REPEATED = 3
"""A text among few numbers that so many rows have is a code, and no typing error."""


class Survey:
    """The cells of a column in some files, one file after another.

    Attributes:
        texts: the different texts, also those of empty cells.
        rows: for each row, the index of its text.
        sites: for each row, the index of its file.

    Raises:
        ConfigError: if a file lacks the column, or its cells cannot be read.
    """

    def __init__(self, files: Sequence[Values], name: str) -> None:
        self.files, self.name = files, name
        self.texts, self.rows = distinct(pa.concat_arrays([one.cells.column(name).cast(pa.string()) for one in files]))
        self._present = ~are_among(self.texts, MISSING)
        self._counts = np.bincount(self.rows)
        self.different = int(self._present.sum())

    @property
    def sites(self) -> NDArray[np.int64]:
        return np.repeat(np.arange(len(self.files)), [len(file.cells.rows) for file in self.files])

    @cached_property
    def filled(self) -> NDArray[np.bool_]:
        return self._present[self.rows]

    @property
    def units(self) -> NDArray[np.int64]:
        """For each row a number that it shares with the rows of its file that have the same value, if it has one."""
        known = ~are_among(self.texts, NO_NUMBER)[self.rows]
        return np.where(known, self.sites * len(self.texts) + self.rows, -1 - np.arange(len(self.rows)))

    def share_matching(self, pattern: str) -> float:
        """Of the different texts."""
        return float((matching(self.texts, pattern) & self._present).sum() / max(1, self.different))

    def words(self, among: frozenset[str]) -> list[str]:
        """Those of these words in lower case that the column has, in one spelling each."""
        found = self.texts.filter(are_among(self.texts, among)).to_pylist()
        return list({value_key(text): text for text in found}.values())

    @cached_property
    def _numeric(self) -> NDArray[np.bool_]:
        return are_numbers(self.texts, "point") | are_numbers(self.texts, "comma")

    @cached_property
    def are_options(self) -> bool:
        """Whether cells such as "1,3" list the ticked options of a question, and are no decimals.

        The options of a cell rise, and those after a comma also come first in other cells.
        """
        texts = self.texts.filter(~are_among(self.texts, NO_NUMBER | NO_VALUE))
        if not len(texts) or not matching(texts, _OPTIONS).all():
            return False
        if self._counts[matching(self.texts, "[,;|]")].sum() < max(_REPEATED, self.filled.sum() / 20):
            return False  # a few decimals among whole numbers
        cells = [[*map(int, re.findall("[0-9]+", text))] for text in texts.to_pylist()]
        later = {option for cell in cells for option in cell[1:]}
        if later <= {5, 25, 50, 75} or any(cell != sorted(set(cell)) for cell in cells):  # such as halves
            return False
        return 2 * len(later & {cell[0] for cell in cells}) >= len(later)

    @cached_property
    def are_numbers(self) -> bool:
        """Whether numbers are meant. A typing error or a unit must be refused, not become a category."""
        if self.are_options:
            return False
        numbers, meant = self._numeric, ~are_among(self.texts, NO_NUMBER | NO_VALUE)
        texts = meant & ~numbers & ~matching(self.texts, r"(?i)^(no|nil|[<>≤≥].*)$")
        few = self.different <= _CODES_MAX and not (numbers & matching(self.texts, r"[.,][0-9]*[1-9]")).any()
        if few and (self._counts[texts] >= _REPEATED).any():  # such as the stages 1, 2, 3 and 4a
            return False
        if self.different > FEW:
            numbers = numbers | (matching(self.texts, _WITH_UNIT) & ~matching(self.texts, DATE))
        return bool(2 * self._counts[numbers].sum() > self._counts[meant].sum())

    @cached_property
    def numbers(self) -> Numbers:
        """For each row its number; NaN if it has none."""
        return self.read(Column(name=self.name))

    def read(self, column: Column) -> Numbers:
        """As `Values.of`, but NaN for what that refuses. The check of each table reports it later."""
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
        return np.array([value_key(text) for text in self.texts.to_pylist()], object)

    def rows_of(self, key: str) -> NDArray[np.bool_]:
        return np.asarray(self._keys == key)[self.rows]

    @cached_property
    def categories(self) -> dict[str, str]:
        """Key → its most frequent spelling, in the order of the keys."""
        found: dict[str, str] = {}
        for index in np.argsort(-self._counts, kind="stable"):
            if self._present[index] and (key := self._keys[index]):
                found.setdefault(key, key if key.lstrip("-").isdecimal() else tidy(self.texts[index].as_py()))
        if "+" not in found:  # else "-" is its opposite
            found = {key: text for key, text in found.items() if key not in NO_NUMBER or key.isalpha()}
        return dict(sorted(found.items(), key=lambda item: item[0].zfill(20) if item[0].isdecimal() else item[0]))
