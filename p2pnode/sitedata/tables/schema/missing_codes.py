"""Finds the numbers and words that people write for a missing value, such as -999 and "not done"."""

from collections.abc import Sequence
from itertools import chain

import numpy as np

from p2pnode.sitedata.statistics import Numbers

NO_VALUE = frozenset(
    {"nd", "n.d.", "n/d", "nk", "unk", "k.a.", "n.b.", "refused", "declined", "pending", "don't know"}
    | {"#div/0!", "#value!", "#num!", "#null!"}  # SPSS writes the last one into workbooks
    | {"nask", "asku", "navu"}  # of REDCap
    | {f"not {word}" for word in ("done", "measured", "recorded", "available", "applicable", "known", "tested")}
    | {f".{letter}" for letter in "abcdefghijklmnopqrstuvwxyz_"}  # of Stata and SAS
)
"""Words that stand for a missing number, besides those that every schema knows."""

NO_OUTCOME = NO_VALUE | {"missing", "unknown"}
"""Words that stand for no class and no event in a target."""

_HIGH = frozenset(
    {8, 9, 66, 77, 88, 666, 777, 888, 7777, 8888, 99.9, 99.99, 999.9, 999.99, 9999.9, 9999.99}
    | {10**digits - less for digits in range(2, 10) for less in (1, 2, 3)}
)
_LOW = frozenset({*range(1, 10), *_HIGH, 9.9, 9.99})
"""Without their minus sign."""

_SEVERAL = 3
_MANY = 20


def written(code: float) -> str:
    return f"{code:.12g}"


def find_codes(cells: Numbers) -> tuple[list[float], list[float]]:
    """The numbers that surely stand for a missing value, and those that may.

    A code is a number of a fixed list at one end of the column. It is sure if a wide gap parts it from the others.
    """
    cells = cells[~np.isnan(cells)]
    if not len(cells) or (cells.max() not in _HIGH and -cells.min() not in {0, *_LOW}):  # spares the sorting
        return [], []
    values, counts = np.unique(cells, return_counts=True)
    low = _run(-values, _LOW)
    high = _run(values[::-1], _HIGH)
    sure: list[float] = []
    doubtful: list[float] = []
    for sign, most, far_end in ((1, high, low), (-1, low, high)):
        mirrored, weights = (values, counts) if sign > 0 else (-values[::-1], counts[::-1])
        far_end = int((np.abs(mirrored[:far_end]) > 9).sum())  # they would blur the spread of the others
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
    """The numbers that may stand for a missing value in any file's cells of one column.

    A file that has nothing but 0 cannot show that by itself. It takes another file, whose many values are all above 0.
    """
    codes = {code for cells in files for code in chain(*find_codes(cells))}
    known = [cells[~np.isnan(cells)] for cells in files]
    has_only_zeros = any(len(cells) >= _MANY and not cells.any() for cells in known)
    if has_only_zeros and any(len(np.unique(cells)) >= _MANY and cells.min() > 0 for cells in known):
        codes.add(0.0)
    return sorted(codes)


def _run(values: Numbers, codes: frozenset[float]) -> int:
    """How many of the first values are codes."""
    return next((i for i, value in enumerate(values[:6].tolist()) if value not in codes), min(6, len(values)))


def _deviation(values: Numbers, counts: np.ndarray) -> float:
    return float(np.sqrt(np.average((values - np.average(values, weights=counts)) ** 2, weights=counts)))


def _verdict(others: Numbers, counts: np.ndarray, codes: Numbers, rows: int, *, negative: bool) -> str | None:
    """On codes above all other values. `negative` says that the signs are reversed."""
    if len(others) < 2:
        return None
    gap, deviation, several = codes[0] - others[-1], _deviation(others, counts), rows >= _SEVERAL
    widest = np.diff(others).max()
    if negative and others[-1] <= 0:  # no other value is negative
        if (gap >= 2 and several) or gap > max(2, 3 * deviation):
            return "sure"
        scale = len(codes) > 1 or (len(others) <= 2 and rows > counts.sum() / 4)  # such as -1, 0 and 1
        return "doubtful" if (several and not scale) or gap > max(1, 1.5 * deviation) else None
    if len(others) <= 11 and widest == 1:  # a short scale
        return None if gap < 3 else "sure" if several or codes[0] > 9 else "doubtful"
    if gap > 3 * deviation and gap > 2 * widest and codes[0] > 9 and (several or len(others) > 10):
        return "sure"
    spike = codes[0] > 9 and rows >= 5 and rows > 3 * len(codes) * counts[-5:].max()
    return "doubtful" if len(others) > 10 and (spike or gap > 1.5 * deviation) else None
