import numpy as np
import pytest
from scipy.stats import ttest_rel

from p2pnode import compare
from p2pnode.sitedata.evaluation.comparison import Models, Scores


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


def test_advice_quotes_the_brier_score_if_the_models_rank_alike():
    rng = np.random.default_rng(0)
    risks = rng.beta(0.3, 0.3, 500)
    truth = (rng.random(500) < risks).astype(int)
    timid, exact, blind = (
        Scores.of_outputs(np.column_stack([1 - one, one]), truth, None) for one in (0.4 + risks / 5, risks, risks[::-1])
    )
    assert "the MLP beats the linear model: Brier score" in Models.of(timid, exact).advice("linear", "here")[0]
    assert "the linear model beats the MLP: Brier score" in Models.of(exact, timid).advice("mlp", "here")[0]
    assert Models.of(blind, exact).measure == Models.of(exact, blind).measure == "AUC"
