"""Warns of columns that can be read without error, but may not mean what a model takes them to mean.

Examples are codes or units that differ between sites, and features that leak the target.
"""

from collections.abc import Mapping
from itertools import combinations
from statistics import NormalDist

import numpy as np

from p2pnode.config.data_schema import Column
from p2pnode.sitedata.evaluation.measures import ranks
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.schema.missing_codes import codes_in_files
from p2pnode.sitedata.tables.schema.survey import FEW, Survey
from p2pnode.sitedata.wording import Doubt, listed
from p2pnode.system.user_text import quoted_name

_ROWS_MIN = 20
_CHANCE = 1e-9
"""A pattern counts as real if the probability that it arises by chance is below this value, however many columns the
table has.
"""


def _by_file(survey: Survey, cells: Numbers) -> list[tuple[str, Numbers]]:
    """Splits a column's values by file, and returns the path and the values of each file."""
    sites = survey.sites
    return [(str(file.cells.path), cells[sites == i]) for i, file in enumerate(survey.files)]


def _chance_max(files: int, columns: int) -> float:
    """Returns how likely by chance a pattern may be in each of two files, if both together are to get a note.

    More files and columns offer more occasions. With this bound, alike files get such a note in about 1 % of tables.
    """
    return float((0.01 / (files * (files - 1) / 2 * columns)) ** 0.5)


def _chance_of_own_codes(sizes: np.ndarray, share: float, rows: int) -> float:
    """Bounds the probability that one of two alike files has so many `rows` with codes that the other file lacks.

    A sample always misses some rare codes. This is Chernoff's bound, if each row falls into a file at random.

    Args:
        sizes: the rows that each code has in both files together.
        share: the file's share of all rows.
    """
    slopes, all_here = np.geomspace(1e-3, 10, 40)[:, None], sizes * np.log(share)
    moments = np.logaddexp(np.log1p(-np.exp(all_here)), all_here + slopes * sizes).sum(1)
    return float(np.exp(min(0, (moments - slopes[:, 0] * rows).min())))


def ticked_options(survey: Survey, column: Column) -> str | None:
    """Returns a warning if a column's categories, such as "1,3", are combinations of the options of a multiple-choice
    question.

    It returns None for any other column.
    """
    if not column.categories or not survey.are_options:
        return None
    return (
        f"column {column.name!r} seems to list ticked options, so each combination counts as a category. A column of 0 "
        "and 1 for each option is better. If the cells are decimals, remove its categories from the schema"
    )


def differing_codes(survey: Survey, column: Column, cells: Numbers) -> str | None:
    """Returns a warning if two files seem to code the same column differently, such as 0/1 and 1/2, and else None.

    It warns if each of two files has codes that the other lacks, more often than chance explains, or if their codes are
    shifted against each other. It also warns if a file has only 1 and empty cells in a column of numbers.

    Args:
        cells: the number or the category's index for each row of all files.
    """
    if len(survey.files) < 2 or (not column.classes and (survey.different > FEW + 2 or np.nansum(cells % 1))):
        return None
    files = _by_file(survey, cells)
    found = [(path, *np.unique(part[~np.isnan(part)], return_counts=True)) for path, part in files]

    def shown(codes: Numbers) -> str:
        return listed([column.classes[int(code)] if column.classes else int(code) for code in codes])

    for (one, ones, counts), (other, others, their_counts) in combinations(found, 2):
        own, theirs = ~np.isin(ones, others), ~np.isin(others, ones)
        only = int(counts[own].sum()), int(their_counts[theirs].sum())
        # So many of the other file's rows would have these codes, if both were alike.
        expected = (
            only[0] * their_counts.sum() / max(1, int(counts.sum())),
            only[1] * counts.sum() / max(1, int(their_counts.sum())),
        )
        shifted = survey.are_numbers and np.array_equal(np.diff(ones), np.diff(others)) and max(expected) >= FEW
        # Files that share most of a long list of codes differ in their patients, and not in their coding.
        differ = min(*only, *expected) >= 5 and not FEW < min(own.sum(), theirs.sum()) < (~own).sum()
        if differ:
            sizes = np.bincount(np.unique(np.r_[ones, others], return_inverse=True)[1], np.r_[counts, their_counts])
            shares = counts.sum() / sizes.sum(), their_counts.sum() / sizes.sum()
            chance = max(map(_chance_of_own_codes, (sizes, sizes), shares, only))
            differ = chance < _chance_max(len(files), len(survey.files[0].cells.names))
        if min(len(ones), len(others)) > 1 and (shifted or differ):
            aliases = "list `aliases` in the schema, or " if column.categories and not {*ones} & {*others} else ""
            is_long = max(len(ones), len(others)) > FEW and own.any() and theirs.any()
            here, there = (ones[own], others[theirs]) if is_long else (ones, others)
            return (
                f"column {column.name!r}: {one} has {shown(here)}, but {other} has {shown(there)}. If they mean the "
                f"same, {aliases}recode one file, so that each code means the same at all sites"
            )
    flags = [
        path
        for (path, part), (_, codes, _) in zip(files, found, strict=True)
        if codes.tolist() == [1] and np.isnan(part).any()
    ]
    if flags and not column.classes:
        return f"column {column.name!r} is 1 or empty in {flags[0]}. If an empty cell means 0 there, fill it in"
    return None


def differing_meaning(survey: Survey, column: Column, cells: Numbers, target: Column, truth: Numbers) -> str | None:
    """Returns a warning if a feature seems to have different units or reversed codes in two files, and else None.

    It warns if the numbers of two files hardly overlap, or if the feature rises with the target in one file and falls
    with it in another.

    Args:
        cells: the feature's value for each row of all files.
        truth: the target's value for each row of all files.
    """
    if len(survey.files) < 2 or len(column.classes) > 2:
        return None
    # A code for a missing value must not be mistaken for another unit. It gets a note of its own.
    if not column.classes:
        codes = codes_in_files([part for _, part in _by_file(survey, cells)])
        cells = np.where(np.isin(cells, codes), np.nan, cells)
    middles = []
    for path, part in _by_file(survey, cells):
        if (known := ~np.isnan(part)).sum() >= _ROWS_MIN:
            middles.append((path, *np.percentile(part[known], [10, 50, 90])))
    for one, other in combinations(sorted(middles, key=lambda middle: middle[2]), 2):
        if survey.different > FEW and one[3] < other[1]:
            return (
                f"column {column.name!r} is about {one[2]:.4g} in {one[0]}, but {other[2]:.4g} in {other[0]}. If the "
                "units differ, convert one file"
            )
    pairs = dict(_by_file(survey, np.column_stack([cells, truth])))
    return reversed_codes(column, target, pairs, len(survey.files[0].cells.names))


def reversed_codes(column: Column, target: Column, files: Mapping[str, Numbers], columns: int) -> Doubt | None:
    """Returns a doubt if a feature clearly rises with the target in one file and falls with it in another.

    Args:
        files: for each path, the feature and the target of each row.
        columns: the number of columns in a file.
    """
    if len(files) < 2 or max(len(column.classes), len(target.classes)) > 2:
        return None
    known = {path: rows[~np.isnan(rows).any(axis=1)] for path, rows in files.items()}
    trends = [(correlation(*rows.T) * len(rows) ** 0.5, path) for path, rows in known.items() if len(rows) >= _ROWS_MIN]
    clear = max(3, -NormalDist().inv_cdf(_chance_max(len(files), columns) / 2))
    if trends and min(trends)[0] < -clear and max(trends)[0] > clear:
        return Doubt.about(
            column.name,
            f"column {column.name!r} rises with the target in {max(trends)[1]}, but falls in {min(trends)[1]}. If one "
            "file has the codes of this column or of the target the other way round, recode it",
        )
    return None


def correlation(ones: Numbers, others: Numbers) -> float:
    """Returns Spearman's rank correlation of two arrays, or 0 if either array is constant."""
    return float(np.corrcoef(ranks(ones), ranks(others))[0, 1]) if np.ptp(ones) and np.ptp(others) else 0.0


def leak(column: Column, cells: Numbers, target: Column, truth: Numbers) -> str | None:
    """Returns a warning if one feature alone gives the target away, by its values or by being empty, and else None.

    Args:
        cells: the feature's value for each row.
        truth: the target's value for each row.
    """
    cells, truth = cells[~np.isnan(truth)], truth[~np.isnan(truth)]
    if len(truth) < _ROWS_MIN or not np.ptp(truth):
        return None
    how = _leak_of_classes(column, cells, truth.astype(int), target) if target.classes else _leak(column, cells, truth)
    return how and (
        f"column {column.name!r} may give away the target {target.name!r}: {how}. If it is not known when you "
        f"predict, add --ignore {quoted_name(column.name)}"
    )


def _bins(column: Column, cells: Numbers, count: int) -> np.ndarray:
    """Groups the rows by a column's value, and returns the index of each row's bin.

    Each distinct value has its own bin, unless the column has many distinct numbers. These are cut into about `count`
    quantiles. Empty cells have a bin of their own.
    """
    if not column.categories and len(found := np.unique(cells[known := ~np.isnan(cells)])) > 2 * FEW:
        ordered = np.sort(cells[known])
        quantiles = np.interp(np.arange(1, count) * (len(ordered) - 1) / count, np.arange(len(ordered)), ordered)
        edges = np.sort([found[1], *quantiles])
        cells = np.where(known, np.searchsorted(edges, cells, "right"), np.nan)
    return np.unique(cells, return_inverse=True)[1]


def _leak(column: Column, cells: Numbers, truth: Numbers) -> str | None:
    """Returns a phrase that says how a feature gives away a target of numbers, or None if it does not."""
    known = ~np.isnan(cells)
    if not column.categories and known.sum() >= _ROWS_MIN and abs(correlation(cells[known], truth[known])) > 0.98:
        return "both put the rows in nearly the same order"
    bins = _bins(column, cells, FEW)
    order = np.lexsort((truth, bins))
    ends = np.flatnonzero(np.diff(bins[order]))
    lows, highs = truth[order][np.r_[0, ends + 1]], truth[order][np.r_[ends, -1]]
    if np.bincount(bins).max() <= len(bins) - FEW and (np.sort(highs)[:-1] <= np.sort(lows)[1:]).all():
        return "its values are ranges of the target"
    return None


def _leak_of_classes(column: Column, cells: Numbers, truth: np.ndarray, target: Column) -> str | None:
    """Returns a phrase that says how a feature gives away a target of classes, or None if it does not."""
    sizes, empty = np.bincount(truth), np.isnan(cells)
    bins = _bins(column, cells, FEW)
    rows, order = np.bincount(bins), ranks(cells[~empty])
    for label in np.flatnonzero(sizes >= 5)[: 2 * FEW]:
        own, share = truth == label, sizes[label] / len(truth)
        purity, hits = 1 - 0.03 * (1 - share), np.bincount(bins, own)
        pure = (hits >= purity * rows) & (share**hits < 0.01)
        # The far ends of a good measurement are pure, too. So are some values in a class that most rows have.
        few, common = bool(column.categories) or len(rows) <= 2 or np.mean(cells == 0) > 0.5, share > 0.6
        for what, where, needed in (
            ("is filled", ~empty, 0.5 if common else 0.2),
            ("is empty", empty, 0.95 if common else 0.5),
            ("has certain values", pure[bins] & few, 0.95 if common else 0.5),
        ):
            found = (where & own).sum()
            if found >= max(purity * where.sum(), needed * sizes[label]) and share**found < _CHANCE:
                return f"where it {what}, {found:,} of {where.sum():,} rows are of class {target.classes[label]!r}"
        if not column.categories and min((own & ~empty).sum(), (~own & ~empty).sum()) >= FEW:
            inside = own[~empty]
            # This difference of the mean ranks corresponds to an AUC above 0.99.
            if abs(order[inside].mean() - order[~inside].mean()) > 0.49 * len(order):
                return f"one threshold on it sets class {target.classes[label]!r} apart"
    table = np.zeros((len(rows), len(sizes)))
    np.add.at(table, (bins, truth), 1)
    wrong, guessed = len(truth) - table.max(1).sum(), len(truth) - sizes.max()
    if wrong <= 0.1 * guessed and guessed >= _ROWS_MIN + len(table):
        return f"it alone predicts {1 - wrong / len(truth):.0%} of the rows"
    return None
