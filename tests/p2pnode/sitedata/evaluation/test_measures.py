import numpy as np
import pytest
from sklearn import linear_model, metrics

from p2pnode.sitedata.evaluation import measures
from p2pnode.sitedata.evaluation.comparison import Models, Scores, compare_scores

pytestmark = pytest.mark.long


def risks(logits):
    ill = 1 / (1 + np.exp(-logits))
    return np.column_stack([1 - ill, ill])


def patients(count, offset=0.0, seed=0):
    rng = np.random.default_rng(seed)
    logits = rng.normal(offset, 1.5, count)
    return logits, (rng.random(count) < risks(logits)[:, 1]).astype(float), rng.normal(0, 1.5, count)


def test_measures_equal_those_of_scikit_learn():
    logits, ill, _ = patients(300)
    tied, three = risks(logits.round()), np.random.default_rng(0).dirichlet([1, 1, 1], 300)
    assert measures.auc(tied, ill).value == pytest.approx(metrics.roc_auc_score(ill, tied[:, 1]))
    assert measures.brier_scores(tied, ill).mean() == pytest.approx(metrics.brier_score_loss(ill, tied[:, 1]))
    labels = np.arange(300) % 3
    assert measures.auc(three, labels).value == pytest.approx(metrics.roc_auc_score(labels, three, multi_class="ovr"))
    explained = Scores.of_outputs(logits[:, None], ill, None).estimates["R²"]
    assert explained.value == pytest.approx(metrics.r2_score(ill, logits))
    slope = linear_model.LogisticRegression(C=1e9, tol=1e-9).fit(2 * logits[:, None], ill).coef_[0, 0]
    assert measures.calibration(risks(2 * logits), ill, ("0", "1")).slope == pytest.approx(slope, rel=1e-3)


@pytest.mark.parametrize("visits", [1, 4])
def test_interval_of_a_difference_of_aucs_covers_the_truth(visits):
    def difference(count, seed):
        logits, ill, noise = (part.repeat(visits) for part in patients(count, seed=seed))
        return measures.auc(risks(logits), ill) - measures.auc(risks(logits + noise), ill)

    truth, groups = difference(40_000, 999).value, np.arange(150).repeat(visits)
    intervals = [difference(150, seed).interval(groups) for seed in range(200)]
    assert 0.9 < np.mean([low < truth < high for low, high in intervals]) < 0.99


def test_joining_helps_with_rare_positives_although_accuracy_is_the_same():
    logits, ill, _ = patients(3000, offset=-5)
    alone, joined = (Scores.of_outputs(risks(one), ill, None) for one in (np.full(3000, -4.0), logits.clip(max=-1)))
    found = compare_scores(alone, joined)
    assert found.overall.alone == found.overall.joined == joined.guessing == pytest.approx(1 - ill.mean())
    assert (found.verdict, found.measures["AUC"].alone) == ("helped", 0.5)
    assert compare_scores(joined, alone).verdict == "hurt"
    assert "--model mlp" in Models.of(alone, joined).advice("linear", "here")[0]
    assert Models.of(alone, joined).advice("mlp", "here") == Models.of(alone, alone).advice("linear", "here") == []


def test_better_ranking_with_worse_risks_is_no_clear_help():
    logits, ill, noise = patients(2000)
    alone, joined = (Scores.of_outputs(risks(one), ill, None) for one in ((logits + noise) / 2, logits + 4))
    found = compare_scores(alone, joined)
    assert (found.verdict, "hurt by another" in found.summary) == ("unclear", True)


def test_calibration_finds_risks_that_are_too_high():
    logits, ill, _ = patients(1000, offset=-2)
    right, high = (measures.calibration(risks(logits + shift), ill, ("no", "yes")) for shift in (0, 1))
    assert (right.biased, high.biased, len(right.groups)) == (False, True, 10)
    assert all(abs(one.predicted - one.observed) < 0.1 for one in right.groups)
    assert not measures.calibration(risks(np.full(20, -4.0)), np.zeros(20), ("no", "yes")).biased
