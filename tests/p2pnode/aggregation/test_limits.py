"""The limits against enumeration. `benchmarks/attacks/limits.py` tries to beat them with every rule."""

from math import inf, sqrt

import numpy as np
import pytest

from p2pnode.aggregation import find
from p2pnode.aggregation.limits import caution_floor, error_floor, limits, measured_limit

SIZES = [(3, 1), (5, 1), (5, 2), (7, 2), (10, 3)]


@pytest.mark.parametrize(("n", "f"), SIZES)
def test_no_value_is_nearer_than_the_floor_to_the_mean_of_every_possible_honest_set(n, f):
    vectors = np.array([0.0] * (n - 2 * f) + [-1.0] * f + [1.0] * f)
    honest = [vectors[: n - f], np.delete(vectors, np.s_[n - 2 * f : n - f])]
    spread = honest[0].std()
    assert honest[1].std() == pytest.approx(spread)
    worst = [max(abs(output - mean.mean()) for mean in honest) for output in np.linspace(-1, 1, 2001)]
    assert min(worst) == pytest.approx(error_floor(n, f) * spread)


@pytest.mark.parametrize(("n", "f"), SIZES)
def test_error_of_cautious_rules_among_honest_nodes(n, f):
    vectors = np.array([0.0] * (n - f) + [1.0] * f)
    assert vectors.mean() == pytest.approx(caution_floor(n, f) * vectors.std())


def test_proven_constants_of_rules_respect_the_floor():
    for name, (n, f) in [(name, size) for name in ("median", "trimmed-mean", "nnm+median") for size in SIZES]:
        assert find(name).kappa(n, f) >= error_floor(n, f) ** 2


def test_half_of_the_nodes_can_cause_any_error_and_none_cause_none():
    assert [limit.value for limit in limits(4, 2)] == [inf] * 3
    assert [limit.value for limit in limits(4, 0)] == [0] * 3
    assert measured_limit(7, 1, "gradient", 2.0).value == pytest.approx(2 * sqrt(1 / 5))
