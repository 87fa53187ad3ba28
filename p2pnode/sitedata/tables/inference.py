"""Infers a schema from tables, for its owner to read and edit."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path

import numpy as np
import pyarrow as pa

from p2pnode.config.data_schema import CLASSES_MAX, Column, DataSchema, name_key, tidy, value_key
from p2pnode.config.settings import check
from p2pnode.errors import ConfigError
from p2pnode.sitedata.tables.files import read_cells
from p2pnode.sitedata.tables.values import (
    MISSING,
    NO_NUMBER,
    DecimalMark,
    Values,
    are_among,
    are_numbers,
    distinct,
    matching,
)
from p2pnode.sitedata.wording import listed

CATEGORIES_MAX = 50
"""A column with more texts holds names or free text. The schema would show them to the peers."""

_RARE = 3
"""A category of fewer rows may be a typing error."""

_FEW = 10
"""A target of so few whole numbers has classes."""

_IDENTIFIER = re.compile(r"(?i:(^|[ _.-])(id|nr|no)\.?$|^(id[ _-].*|index|row|#|unnamed: 0)$)|[a-z]I[dD]$")
_DATE = r"^[0-9]{1,4}[-./][0-9]{1,2}[-./][0-9]{1,4}([ T].*)?$"
_WITH_UNIT = r"^([<>≤≥~$€£('=\x22-]|[A-Z]{3}\s)*\s*[0-9][0-9.,]*[\s\xa0]*[\pL%€$£°/)\x22-]{0,6}$"


@dataclass(frozen=True)
class Hints:
    """What the owner knows of the tables.

    Args:
        target: the column to predict; `NAME>NUMBER` makes two classes of a column of numbers.
        header: the columns of files without a header row.
        ignore: columns to leave out.
        categories: columns of categories, whatever they look like.
    """

    target: str
    header: Sequence[str] = ()
    ignore: Sequence[str] = ()
    categories: Sequence[str] = ()
    decimal: DecimalMark | None = None


def infer_schema(paths: Sequence[Path], hints: Hints) -> tuple[DataSchema, list[str]]:
    """The schema that fits all these files, and notes on its guesses. It has no statistics.

    Raises:
        ConfigError: if a file cannot be read, or lacks a column that another one has.
    """
    threshold = re.fullmatch(r"(.+?)\s*>\s*(-?[0-9]+(?:\.[0-9]+)?)", hints.target)
    wanted = [hints.target] if threshold is None else [threshold[1], hints.target]
    files = [Values(read_cells(path, wanted, [hints.header]), hints.decimal) for path in paths]
    if files[0].cells.has(hints.target):
        threshold = None
    target_name = hints.target if threshold is None else threshold[1]
    names: dict[str, str] = {}
    for file in files:
        file.cells.column(target_name)
        for name in filter(None, file.cells.names):
            names.setdefault(name_key(name), name)
    for name in (*hints.ignore, *hints.categories):
        if name_key(name) not in names:
            raise ConfigError(f"no table has a column {name!r}. Remedy: choose among {listed([*names.values()])}")
    guess = _Guess(files, {name_key(name) for name in hints.categories})
    target_name = names.pop(name_key(target_name))
    target = guess.target(target_name) if threshold is None else Column(name=target_name, above=float(threshold[2]))
    ignored = set(map(name_key, hints.ignore))
    columns = [column for key, name in names.items() if key not in ignored and (column := guess.feature(name))]
    if not columns:
        raise ConfigError(f"{paths[0]}: no column to learn from. Remedy: add columns of numbers or categories")
    return check(DataSchema, {"target": target, "columns": columns, "header": hints.header}, paths[0]), guess.notes


class _Texts:
    """The different texts of a column in some files, and how often each occurs."""

    def __init__(self, files: Sequence[Values], name: str) -> None:
        texts, rows = distinct(pa.concat_arrays([file.cells.column(name).cast(pa.string()) for file in files]))
        present = ~are_among(texts, MISSING)
        self.texts, self.counts = texts.filter(present), np.bincount(rows)[present]

    @property
    def are_numbers(self) -> bool:
        """Whether numbers are meant. A typing error or a unit must be refused, not become a category."""
        numbers = are_numbers(self.texts, "point") | are_numbers(self.texts, "comma")
        if len(self.texts) > _FEW:
            numbers |= matching(self.texts, _WITH_UNIT) & ~matching(self.texts, _DATE)
        return bool(2 * self.counts[numbers].sum() > self.counts[~are_among(self.texts, NO_NUMBER)].sum())

    def categories(self) -> dict[str, str]:
        """Key → its most frequent spelling, in the order of the keys."""
        spellings = Counter(dict(zip(self.texts.to_pylist(), self.counts, strict=True)))
        found: dict[str, str] = {}
        for text, _ in spellings.most_common():
            if key := value_key(text):
                found.setdefault(key, key if key.lstrip("-").isdecimal() else tidy(text))
        if "+" not in found:  # else "-" is its opposite
            found = {key: text for key, text in found.items() if key not in NO_NUMBER or key.isalpha()}
        return dict(sorted(found.items(), key=lambda item: item[0].zfill(20) if item[0].isdecimal() else item[0]))


class _Guess:
    def __init__(self, files: Sequence[Values], categorical: set[str]) -> None:
        self._files, self._categorical = files, categorical
        self.notes = [f"{one.cells.path}: left out a column without a name" for one in files if "" in one.cells.names]

    def target(self, name: str) -> Column:
        texts = _Texts(self._files, name)
        if name_key(name) not in self._categorical and texts.are_numbers:
            numbers = np.unique(np.concatenate([file.of(Column(name=name)) for file in self._files]))
            numbers = numbers[~np.isnan(numbers)]
            if len(numbers) > _FEW or (numbers % 1).any():
                return Column(name=name)
            if len(numbers) > 2:
                self.notes.append(
                    f"the target {name!r} has {len(numbers)} whole numbers, taken as classes. For two classes write "
                    f"--target '{name}>{numbers[0]:g}'; for a regression remove its categories from the schema"
                )
        column = self._categories(name, texts)
        if len(column.categories) < 2:
            raise ConfigError(
                f"--target {name}: its only value is {listed(column.categories) or 'the empty cell'}. Remedy: add a "
                "table with other classes, or list all of them in a file for --schema"
            )
        return column

    def feature(self, name: str) -> Column | None:
        having = [file for file in self._files if file.cells.has(name)]
        texts, chosen = _Texts(having, name), name_key(name) in self._categorical
        if not chosen and (reason := _why_useless(name, texts)):
            self.notes.append(f"left out {name!r}: {reason}")
            return None
        for file in self._files:
            if file not in having:
                raise ConfigError(
                    f"{file.cells.path}: no column {name!r}, which {having[0].cells.path} has. Remedy: give it the "
                    f"same name in all files, add it with empty cells, or leave it out by --ignore {name!r}"
                )
        return Column(name=name) if texts.are_numbers and not chosen else self._categories(name, texts)

    def _categories(self, name: str, texts: _Texts) -> Column:
        if len(texts.texts) > CLASSES_MAX:
            raise ConfigError(f"column {name!r}: more than {CLASSES_MAX:,} categories. Remedy: group them")
        each = [(file.cells.path, _Texts([file], name).categories()) for file in self._files]
        for (one, ones), (other, others) in combinations(each, 2):
            if min(len(ones), len(others)) > 1 and not ones.keys() & others.keys():
                self.notes.append(
                    f"column {name!r}: {one} has {listed([*ones.values()])}, but {other} has "
                    f"{listed([*others.values()])}. If they mean the same, list `aliases` in the schema"
                )
                break
        categories = texts.categories()
        rows: Counter[str] = Counter()
        for text, count in zip(texts.texts.to_pylist(), texts.counts.tolist(), strict=True):
            rows[value_key(text)] += count
        letters = {key: re.sub(r"[ _.*'-]", "", key) if key[-1].isalpha() else key for key in categories}
        alike = Counter(letters.values())
        if odd := [text for key, text in categories.items() if rows[key] < _RARE or alike[letters[key]] > 1]:
            self.notes.append(
                f"column {name!r}: rare or nearly equal values count as categories of their own: {listed(odd)}. "
                "Correct any typing errors, or list `aliases` in the schema"
            )
        return check(Column, {"name": name, "categories": [*categories.values()]}, self._files[0].cells.path)


def _why_useless(name: str, texts: _Texts) -> str | None:
    different, filled = len(texts.texts), texts.counts.sum()
    if are_among(texts.texts, NO_NUMBER).all():
        return "it is empty"
    if _IDENTIFIER.search(name) and different > _FEW:
        return "it looks like an identifier"
    if texts.are_numbers:
        return None
    if 2 * matching(texts.texts, _DATE).sum() > different:
        return "it has dates; make numbers of them, such as an age"
    different = different if different > CLASSES_MAX else len(texts.categories())
    if different < 2:
        return "it has only one value; --categories keeps it"
    if different > CATEGORIES_MAX or (different > _FEW / 2 and 2 * different > filled):
        return f"{different:,} different texts look like names or free text; --categories keeps it"
    return None
