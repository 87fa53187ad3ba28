import numpy as np
import pytest
from scipy.stats import ttest_rel

from p2pnode import compare


def test_verdicts_and_classes():
    labels, one_class = [0] * 30 + [1] * 20, [0] * 50
    found = compare(one_class, labels, labels, ["well", "ill"])
    assert (found.verdict, found.overall.alone, found.overall.joined) == ("helped", 0.6, 1)
    assert {name: (one.samples, one.alone) for name, one in found.classes.items()} == {"well": (30, 1), "ill": (20, 0)}
    assert compare(labels, one_class, labels).summary.startswith("Joining did not help; training alone is better")
    assert compare([1, *labels[1:]], labels, labels).summary.startswith("Joining did not help measurably")


@pytest.mark.long
def test_interval_covers_the_true_gain_in_95_of_100_tests():
    outcomes = np.array([[1, 1], [0, 0], [0, 1], [1, 0]])
    tests = np.random.default_rng(0).choice(outcomes, (1000, 60), p=[0.6, 0.2, 0.15, 0.05])
    intervals = [compare(*test.T, [1] * 60).overall.interval for test in tests]
    assert 930 <= sum(low <= 0.1 <= high for low, high in intervals) <= 975


def test_smaller_errors_help_by_the_paired_t_interval():
    alone, joined = np.random.default_rng(0).normal(0, [[5], [1]], (2, 20))
    found = compare(alone, joined, np.zeros(20))
    assert found.verdict == "helped"
    assert found.overall.interval == pytest.approx(ttest_rel(abs(joined), abs(alone)).confidence_interval())
