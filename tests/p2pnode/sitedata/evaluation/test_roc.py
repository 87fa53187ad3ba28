import numpy as np
import pytest
from scipy.special import softmax
from scipy.stats import binomtest
from sklearn.metrics import recall_score, roc_auc_score, roc_curve

from p2pnode.sitedata.evaluation.comparison import Scores
from p2pnode.sitedata.evaluation.roc import POINTS_MAX, curves

pytestmark = pytest.mark.long


def drawn(rows, classes=2, seed=0, digits=1):
    """Returns risks with ties, and classes that follow them."""
    rng = np.random.default_rng(seed)
    logits = rng.normal(size=(rows, classes)).round(digits)
    return softmax(logits, 1), (logits + rng.gumbel(size=logits.shape)).argmax(1).astype(float)


@pytest.mark.parametrize("classes", [("no", "yes"), ("a", "b", "c")])
def test_curves_and_cut_offs_are_those_of_other_libraries(classes):
    risks, truth = drawn(90, len(classes))
    found = curves(Scores.of_outputs(risks, truth, None), classes)
    assert [one.of for one in found] == (["yes"] if len(classes) == 2 else list(classes))
    for one in found:
        risk, is_case = risks[:, classes.index(one.of)], truth == classes.index(one.of)
        expected = np.column_stack(roc_curve(is_case, risk, drop_intermediate=False)[:2])
        assert np.array(one.points) == pytest.approx(expected, abs=1e-4)
        assert one.interval[0] < one.auc == pytest.approx(roc_auc_score(is_case, risk))
        for cut in one.cut_offs:
            shares = recall_score(is_case, risk >= cut.risk, average=None)
            wilson = binomtest(round(cut.sensitivity * one.cases), one.cases).proportion_ci(method="wilson")
            assert (cut.specificity, cut.sensitivity) == pytest.approx(shares)
            assert cut.sensitivity_interval == pytest.approx(wilson)


def test_long_curve_keeps_its_ends_and_its_area_with_few_points():
    (one,) = curves(Scores.of_outputs(*drawn(5000, digits=6), None), ("no", "yes"))
    x, y = np.array(one.points).T
    assert (len(x), one.points[0], one.points[-1]) == (POINTS_MAX, (0, 0), (1, 1))
    assert np.trapezoid(y, x) == pytest.approx(one.auc, abs=1e-3)


def test_copies_of_a_patient_do_not_narrow_the_intervals():
    risks, truth = drawn(100)
    (once,) = curves(Scores.of_outputs(risks, truth, None), ("no", "yes"))
    copies = (np.repeat(each, 9, axis=0) for each in (risks, truth, np.arange(100.0)))
    (often,) = curves(Scores.of_outputs(*copies), ("no", "yes"))
    assert often.interval == pytest.approx(once.interval)
    assert np.ptp(often.cut_offs[0].sensitivity_interval) >= np.ptp(once.cut_offs[0].sensitivity_interval)


def test_one_class_and_a_diverged_model_have_no_curve():
    risks, truth = drawn(20)
    assert curves(Scores.of_outputs(risks, 0 * truth, None), ("no", "yes")) == ()
    assert curves(Scores.of_outputs(risks * np.nan, truth, None), ("no", "yes")) == ()
