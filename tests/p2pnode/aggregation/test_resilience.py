"""The constants λ and κ against every possible set of honest rows: on a grid, at random, and in hard cases."""

from itertools import combinations, combinations_with_replacement
from math import inf, sqrt

import numpy as np
import pytest
import torch

from p2pnode.aggregation import RULES, aggregate, find
from p2pnode.aggregation.resilience import DERIVED

RESILIENT = [name for name, rule in RULES.items() if (rule.resilience or rule.kappa) and name != "mean"]
RESILIENT += ["nnm+krum", "nnm+median"]
SIZES = [(3, 1), (4, 1), (5, 1), (5, 2), (6, 2), (7, 2), (9, 3)]

of_each_rule = pytest.mark.parametrize("name", RESILIENT)


def fits(name, sizes=SIZES):
    return [(n, f) for n, f in sizes if find(name).inputs_min(f) <= n]


def measured(name, rows, f):
    """The greatest λ and κ over all choices of n−f honest rows."""
    out = aggregate(name, torch.from_numpy(rows), f=f).numpy()
    honest = np.array(list(combinations(range(len(rows)), len(rows) - f)))
    mean = rows[honest].mean(1)
    off = np.maximum(0, np.linalg.norm(out - mean, axis=1) - 1e-9 * (1 + np.abs(rows).max()))
    apart = np.linalg.norm(rows[:, None] - rows, axis=2)
    diameter = apart[honest[:, :, None], honest[:, None, :]].max((1, 2))
    variance = ((rows[honest] - mean[:, None]) ** 2).sum(2).mean(1)
    wrong = off > 0
    with np.errstate(divide="ignore", invalid="ignore"):
        return np.array([(off[wrong] / diameter[wrong]).max(initial=0), (off**2 / variance)[wrong].max(initial=0)])


def claimed(name, n, f, d):
    rule = find(name)
    return np.array([rule.resilience(n, f, d) if rule.resilience else inf, rule.kappa(n, f) if rule.kappa else inf])


def hard_inputs(n, f, rng):
    """Rows of which any may be honest: two clusters, or one cluster with near or far Byzantine rows."""
    yield np.array([[0.0]] * (n - f) + [[1.0]] * f)
    for d in (1, 3):
        direction = np.ones(d) / sqrt(d)
        for value in (0.5, 1.0, 2.0, 1e3):
            yield np.concatenate([rng.choice([-1.0, 1.0], (n - f, d)), np.tile(value * direction, (f, 1))])
            yield np.concatenate([rng.normal(size=(n - f, d)), np.tile(value * direction, (f, 1))])
        yield rng.choice([0.0, 1.0], (n, d))
        yield np.eye(n, d) if d < n else np.eye(n)
        rows = rng.normal(size=(n, d))
        yield rows
        # Byzantine rows beside the outermost honest one, which rules still select.
        outermost = rows[np.argmax(np.linalg.norm(rows, axis=1))]
        yield np.concatenate([rows[: n - f], np.tile(outermost, (f, 1))])
        yield np.concatenate([rows[: n - f], np.tile(rows[: n - f].mean(0) + 1.5 * rows.std(0), (f, 1))])


@pytest.mark.long
@of_each_rule
def test_no_choice_of_honest_rows_exceeds_the_constants(name):
    rng = np.random.default_rng(0)
    cases = [(f, rows) for n, f in fits(name) for rows in hard_inputs(n, f, rng)]
    for n, f in fits(name, [(3, 1), (4, 1), (5, 1), (5, 2)]):
        grid = combinations_with_replacement(range(4 if n < 5 else 3), n)
        cases += [(f, np.array(row, float)[:, None]) for row in grid]
    for f, rows in cases:
        n, d = rows.shape
        assert (measured(name, rows, f) <= claimed(name, n, f, d) * (1 + 1e-6)).all(), (f, rows)


@pytest.mark.long
@of_each_rule
def test_one_input_shows_the_least_possible_constants(name):
    """n−f zeros and f ones: if the zeros are honest only 0 is right, and if the ones are, 0 is f/(n−f) off."""
    for n, f in fits(name):
        rows = np.array([[0.0]] * (n - f) + [[1.0]] * f)
        assert aggregate(name, torch.from_numpy(rows), f=f).tolist() == [0.0]
        least = measured(name, rows, f)
        assert least == pytest.approx([f / (n - f), f / (n - 2 * f)], rel=1e-6)
        assert (claimed(name, n, f, 1) >= least * (1 - 1e-6)).all()


@pytest.mark.parametrize("name", ["gradient-elimination", "centred-clipping=0.1", "mean", "arc+mean"])
def test_rules_without_finite_constants_exceed_any(name):
    assert (claimed(name, 5, 1, 1) == inf).all()
    rows = np.array([[0.0], [0.0], [0.0], [0.0], [1.0]]) * 1e-3 + 1e6
    rows[4] = -5e5 if name != "mean" else 1e12
    assert measured(name, rows, 1)[0] > 1e6


def test_constants_name_their_source_and_vanish_without_byzantine_rows_for_means():
    for name, rule in RULES.items():
        for constant in filter(None, (rule.resilience, rule.kappa)):
            assert (constant.source == DERIVED) == (name in ("mean", "krum", "multi-krum"))
            assert constant.source == DERIVED or constant.source.startswith("recalled from ")
    for name in ("trimmed-mean", "minimum-diameter", "mean-around-median", "mean"):
        assert RULES[name].resilience(6, 0, 3) == 0
    for name in ("trimmed-mean", "smallest-maximum-eigenvalue", "nnm+krum", "mean"):
        assert find(name).kappa(6, 0) == 0


def test_only_nearest_neighbour_mixing_alone_has_a_constant_which_is_small_for_small_f():
    assert find("nnm+krum").kappa(100, 1) < find("krum").kappa(100, 1) / 4
    assert find("arc+nnm+krum").kappa is None
    assert find("nnm+krum").resilience is None
