"""The verdicts on curves that training runs have.

`tests/benchmarks/accuracy/test_goodhart.py` has known distributions.
"""

import numpy as np
import pytest

from p2pnode.monitoring.goodhart import BENDS, PAIRS_MIN, goodhart


def noisy(curve, pairs=300):
    """The measure rises with time, the goal along the curve."""
    rng, time = np.random.default_rng(1), np.linspace(0, 1, pairs)
    return time + 0.02 * rng.normal(size=pairs), curve(time) + 0.02 * rng.normal(size=pairs)


@pytest.mark.parametrize(
    ("curve", "verdict"),
    [
        (lambda time: time, "healthy"),
        (lambda time: np.minimum(time, 0.5), "weak"),
        (lambda time: np.minimum(time, 0.5) - np.maximum(0, time - 0.5) / 2, "strong"),
        (lambda time: -time, "strong"),
        (lambda time: 0 * time, "insufficient"),
    ],
    ids=["rises", "saturates", "overfits", "opposite", "unrelated"],
)
def test_learning_curves_get_their_verdict(curve, verdict):
    measure, goal = noisy(curve)
    assert goodhart(measure, goal).verdict == verdict
    assert goodhart(np.exp(5 * measure), 1e6 + goal**3).verdict == verdict, "only ranks count"


def test_too_few_finite_pairs_are_insufficient():
    line = np.arange(PAIRS_MIN, dtype=float)
    assert goodhart(line, line).verdict == "healthy"
    assert goodhart(line, np.where(line == 7, np.nan, line)).verdict == "insufficient"
    assert goodhart([], []).pairs == 0
    assert goodhart(np.ones(100), np.arange(100)).verdict == "insufficient"
    assert goodhart(np.arange(100), np.ones(100)).verdict == "insufficient"
    with pytest.raises(ValueError, match="two lists of the same length"):
        goodhart([1, 2], [1])


def test_measures_with_few_distinct_values_have_a_verdict():
    line = np.arange(400)
    assert len(BENDS) > 2
    assert goodhart(line // 200, line).verdict == "healthy"
    assert goodhart(line // 100, np.minimum(line, 200)).verdict == "weak"


def test_tops_and_tail_describe_the_discrepancy():
    rng = np.random.default_rng(2)
    goal = rng.normal(size=4000)
    heavy, light = (goodhart(goal + noise, goal) for noise in (rng.pareto(1.5, 4000), rng.normal(size=4000)))
    assert [top.pairs for top in heavy.tops] == [4000, 2000, 1000, 400]
    assert heavy.tops[0].goal == pytest.approx(goal.mean())
    assert [top.goal for top in light.tops] == sorted(top.goal for top in light.tops)
    assert heavy.tops[-1].goal < light.tops[-1].goal / 2
    assert heavy.tops[-1].correlation < 0 < light.tops[-1].correlation
    assert heavy.tail_index == pytest.approx(1.5, abs=0.5)
    assert light.tail_index > 5
    assert goodhart(0.1 * goal, 0.3 * goal).tail_index is None, "only rounding makes them differ"
