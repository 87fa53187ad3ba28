"""Computes a 64-bit hash, called a mark, for each row of a table.

The marks decide which rows are for training and which are for testing.
"""

from collections import Counter

import blake3
import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from p2pnode.sitedata.tables.reading.cells import MISSING, Cells
from p2pnode.sitedata.tables.reading.values import are_among, are_numbers, distinct, parsed


def row_marks(cells: Cells) -> NDArray[np.uint64]:
    """Returns a 64-bit hash for each row of the table, computed from all of the row's cells and their columns' names.

    The hashes do not depend on a schema, on the order of rows and columns, on the file's format, or on a column that is
    empty. Identical rows get different hashes.
    """
    hashes, seen = np.zeros(len(cells.rows), np.uint64), Counter[str]()
    for key, column in zip(cells.keys, cells.columns, strict=True):
        seen[key] += 1
        bits = _of_numbers(np.array(column)) if pa.types.is_floating(column.type) else _of_texts(column)
        hashes += np.where(bits, mixed(bits ^ np.uint64(_of_text(f"{seen[key]} {key}"))), np.uint64(0))
    return told_apart(hashes)


def _of_numbers(numbers: NDArray[np.float64]) -> NDArray[np.uint64]:
    """Returns a 64-bit hash for each number, and 0 for each NaN, which stands for an empty cell."""
    return np.where(np.isnan(numbers), np.uint64(0), mixed((numbers + 0.0).view(np.uint64)))


def _of_texts(column: pa.Array) -> NDArray[np.uint64]:
    """Returns a 64-bit hash for each cell of a text column, and 0 for each empty cell.

    A text that spells a number gets the hash of that number, with a decimal point if that fits and else with a decimal
    comma. Each cell is interpreted by itself, so adding a row never changes the hash of another row.
    """
    texts, rows = distinct(column)
    bits, left = np.zeros(len(texts), np.uint64), ~are_among(texts, MISSING)
    for decimal in ("point", "comma"):
        fitting = left & are_numbers(texts, decimal)
        bits[fitting], left = _of_numbers(parsed(texts.filter(fitting), decimal)), left & ~fitting
    bits[left] = np.fromiter(map(_of_text, texts.filter(left).to_pylist()), np.uint64)
    return bits[rows]


def _of_text(text: str) -> int:
    """Returns a 64-bit BLAKE3 hash of the text that ignores letter case."""
    return int.from_bytes(blake3.blake3(text.casefold().encode()).digest(8))


def told_apart(hashes: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Returns a new hash for each of the given row hashes, so that duplicate rows get different hashes.

    The duplicates of a hash are numbered 0, 1, 2 and so on. Each number is added to its hash, and all sums are
    scrambled.
    """
    order = np.argsort(hashes)
    ordered, numbered = hashes[order], hashes.copy()
    numbered[order] += (np.arange(len(hashes)) - np.searchsorted(ordered, ordered)).astype(np.uint64)
    return mixed(numbered)


def mixed(bits: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Scrambles each 64-bit integer by one step of the random generator SplitMix64, and returns the results."""
    bits = bits + np.uint64(0x9E3779B97F4A7C15)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)):
        bits ^= bits >> np.uint64(shift)
        bits *= np.uint64(factor)
    return bits
