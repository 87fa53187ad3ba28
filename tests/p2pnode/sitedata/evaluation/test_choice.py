import math

import numpy as np
import pytest
import torch

from p2pnode.sitedata.evaluation import preference
from p2pnode.sitedata.evaluation.baseline import TailMean
from p2pnode.sitedata.evaluation.choice import Candidate, candidates_of, choose, lag


def models(samples=1000, measure="accuracy", **scores):
    return {kind: Candidate(preference.Tested(measure, score, samples), 7, "00") for kind, score in scores.items()}


@pytest.mark.parametrize(
    ("scores", "take", "lags", "words"),
    [
        ({"joint": 0.9, "tuned": 0.903, "alone": 0.8}, "joint", None, "Joining paid."),
        ({"joint": 0.9, "tuned": 0.92, "alone": 0.9}, "tuned", None, "no measurable difference"),
        ({"joint": 0.8, "tuned": 0.95, "alone": 0.9}, "tuned", "alone", "at home, joining paid."),
        ({"joint": 0.8, "tuned": 0.82, "alone": 0.9}, "alone", "alone", "joining did not pay."),
        ({"joint": 0.8, "tuned": 0.86}, "tuned", None, "has not trained alone"),
        ({"joint": 0.5, "tuned": 0.7}, "tuned", "tuned", "after 7 steps at home"),
        ({"joint": math.nan, "alone": 0.7}, "alone", None, "no finite value joint"),
        ({"joint": 0.7, "alone": math.nan}, "joint", None, "no finite value alone"),
        ({"samples": 10, "joint": 0.5, "alone": 0.9}, "joint", None, "on 10 held-out samples"),
        ({"measure": "loss", "joint": 0.5, "tuned": 0.45, "alone": 0.9}, "tuned", None, "joining paid."),
    ],
)
def test_advice_follows_the_scores(scores, take, lags, words):
    found = choose(given := models(**scores))
    assert (found["take"], lag(given)) == (take, lags)
    assert words in found["summary"]
    assert choose(candidates_of(found)) == found


def test_accuracy_has_wilsons_interval():
    [one] = choose(models(100, joint=0.9))["models"]
    assert one["interval"] == pytest.approx([0.8256, 0.9448], abs=1e-4)  # R: prop.test(90, 100, correct = FALSE)


def test_advised_model_is_rarely_a_point_below_training_alone():
    """The true accuracies lie within a few points of each other, and the models mostly fail on the same samples."""
    draw, misses = np.random.default_rng(0), 0
    for _ in range(400):
        true = dict(zip(("joint", "tuned", "alone"), 0.85 + draw.uniform(-0.04, 0.04, 3), strict=True))
        hardness = draw.random(1000)
        given = {}
        for kind, accuracy in true.items():
            is_right = np.where(draw.random(1000) < 0.2, draw.random(1000), hardness) < accuracy
            given[kind] = Candidate(preference.Tested.of_samples("accuracy", is_right.astype(float)))
        misses += true[choose(given)["take"]] < true["alone"] - 0.01
    assert misses <= 0.05 * 400


def test_short_training_ends_with_the_mean_of_its_second_half():
    tail = TailMean(6)
    for step in range(1, 7):
        tail.add(step, torch.tensor([float(step)]))
    assert tail.mean.item() == 5
