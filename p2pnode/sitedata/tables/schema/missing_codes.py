"""Finds the numbers that people write for a missing value, such as -999, and lists such words, as "not done"."""

from collections.abc import Sequence
from itertools import chain

import numpy as np

from p2pnode.sitedata.statistics import Numbers

NO_VALUE = frozenset(
    {"nd", "n.d.", "n/d", "nk", "unk", "k.a.", "n.b.", "refused", "declined", "pending", "don't know"}
    | {"#div/0!", "#value!", "#num!", "#null!"}  # SPSS writes the last one into workbooks.
    | {"nask", "asku", "navu"}  # REDCap writes these.
    | {f"not {word}" for word in ("done", "measured", "recorded", "available", "applicable", "known", "tested")}
    | {f".{letter}" for letter in "abcdefghijklmnopqrstuvwxyz_"}  # Stata and SAS write these.
)
"""These lower-case words stand for a missing value in a column of numbers.

They come in addition to texts such as "NA", which every schema treats as missing.
"""

NO_OUTCOME = NO_VALUE | {"missing", "unknown"}
"""These lower-case words in a target column mean that the outcome is unknown, so they are neither a class nor an
event.
"""

_HIGH = frozenset(
    {8, 9, 66, 77, 88, 666, 777, 888, 7777, 8888, 99.9, 99.99, 999.9, 999.99, 9999.9, 9999.99}
    | {10**digits - less for digits in range(2, 10) for less in (1, 2, 3)}
)
"""These positive numbers are commonly written for a missing value."""
_LOW = frozenset({*range(1, 10), *_HIGH, 9.9, 9.99})
"""The negatives of these numbers are commonly written for a missing value, as -1 and -999 are."""

_SEVERAL = 3
_MANY = 20


def written(code: float) -> str:
    """Returns a numeric code as the text that a schema lists, such as "-999" for -999.0."""
    return f"{code:.12g}"


def find_codes(cells: Numbers) -> tuple[list[float], list[float]]:
    """Finds the numbers in a column that stand for a missing value, such as -999. Returns the sure codes and the
    doubtful codes.

    A code is a number from a fixed list that lies at the low or high end of the column's values. It is sure if a wide
    gap separates it from the other values. A 0 that lies far below all other values, or is unusually frequent, is a
    doubtful code.
    """
    cells = cells[~np.isnan(cells)]
    # Most columns have no code at either end, and this check spares them the sorting.
    if not len(cells) or (cells.max() not in _HIGH and -cells.min() not in {0, *_LOW}):
        return [], []
    values, counts = np.unique(cells, return_counts=True)
    low = _run(-values, _LOW)
    high = _run(values[::-1], _HIGH)
    sure: list[float] = []
    doubtful: list[float] = []
    for sign, most, far_end in ((1, high, low), (-1, low, high)):
        mirrored, weights = (values, counts) if sign > 0 else (-values[::-1], counts[::-1])
        # Large codes at the opposite end are left out, because they would inflate the spread of the true values.
        far_end = int((np.abs(mirrored[:far_end]) > 9).sum())
        for run in range(most, 0, -1):
            codes, rows = mirrored[-run:], int(weights[-run:].sum())
            if verdict := _verdict(mirrored[far_end:-run], weights[far_end:-run], codes, rows, negative=sign < 0):
                (sure if verdict == "sure" else doubtful).extend((sign * codes).tolist())
                break
    if len(values) > 11 and values[0] == 0:
        others = ~np.isin(values, [0, *sure])
        spike = counts[0] >= max(10, counts.sum() / 20) and values[1] > 2 * (values[6] - values[1])
        if spike or values[1] > 1.5 * _deviation(values[others], counts[others]):
            doubtful.append(0.0)
    return sorted(sure), sorted(doubtful)


def codes_in_files(files: Sequence[Numbers]) -> list[float]:
    """Returns the numbers that surely or possibly stand for a missing value in one column, given its values in each
    file.

    A file whose column is all 0 cannot show by itself that 0 is such a code. There, 0 counts as a code if another file
    has many distinct values that are all above 0.
    """
    codes = {code for cells in files for code in chain(*find_codes(cells))}
    known = [cells[~np.isnan(cells)] for cells in files]
    has_only_zeros = any(len(cells) >= _MANY and not cells.any() for cells in known)
    if has_only_zeros and any(len(np.unique(cells)) >= _MANY and cells.min() > 0 for cells in known):
        codes.add(0.0)
    return sorted(codes)


def _run(values: Numbers, codes: frozenset[float]) -> int:
    """Returns how many of the leading `values` are all among the `codes`, but at most 6."""
    return next((i for i, value in enumerate(values[:6].tolist()) if value not in codes), min(6, len(values)))


def _deviation(values: Numbers, counts: np.ndarray) -> float:
    """Returns the standard deviation of a column in which each of the `values` occurs as often as `counts` says."""
    return float(np.sqrt(np.average((values - np.average(values, weights=counts)) ** 2, weights=counts)))


def _verdict(others: Numbers, counts: np.ndarray, codes: Numbers, rows: int, *, negative: bool) -> str | None:
    """Judges whether the largest values of a column are codes for a missing value. Returns "sure", "doubtful", or None
    for true values.

    Args:
        others: the column's remaining distinct values, in rising order.
        counts: the number of rows that have each of these values.
        codes: the suspected codes, in rising order. All of them lie above `others`.
        rows: the number of rows that have a suspected code.
        negative: whether the caller has negated all values, in order to judge the low end of the column.
    """
    if len(others) < 2:
        return None
    gap, deviation, several = codes[0] - others[-1], _deviation(others, counts), rows >= _SEVERAL
    widest = np.diff(others).max()
    # The suspected codes are negative, and no other value is.
    if negative and others[-1] <= 0:
        if (gap >= 2 and several) or gap > max(2, 3 * deviation):
            return "sure"
        # The negative values may belong to a scale such as -1, 0 and 1.
        scale = len(codes) > 1 or (len(others) <= 2 and rows > counts.sum() / 4)
        return "doubtful" if (several and not scale) or gap > max(1, 1.5 * deviation) else None
    # The other values form a short scale without gaps.
    if len(others) <= 11 and widest == 1:
        return None if gap < 3 else "sure" if several or codes[0] > 9 else "doubtful"
    if gap > 3 * deviation and gap > 2 * widest and codes[0] > 9 and (several or len(others) > 10):
        return "sure"
    spike = codes[0] > 9 and rows >= 5 and rows > 3 * len(codes) * counts[-5:].max()
    return "doubtful" if len(others) > 10 and (spike or gap > 1.5 * deviation) else None
