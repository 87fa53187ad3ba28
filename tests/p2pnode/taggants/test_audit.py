from itertools import pairwise

import numpy as np
import pytest
import torch

from p2pnode.taggants import audit, chance, make_keys
from tests.raising import raises


def data(classes=4):
    features = torch.rand(200, 12)
    return features, torch.arange(200) % classes


def test_p_is_the_exact_binomial_tail():
    assert chance(0, 50, 10) == 1
    assert chance(8, 10, 10) == pytest.approx(3.736e-7)  # 45·9²/10¹⁰ + 10·9/10¹⁰ + 1/10¹⁰
    assert chance(50, 50, 10) == pytest.approx(1e-50)
    tails = [chance(hits, 20, 10) for hits in range(21)]
    assert all(more < fewer for fewer, more in pairwise(tails))


def test_keys_that_change_no_answer_accuse_no_model():
    keys = make_keys(*data(), budget=1e-12, seed=0)
    assert (keys.labels == 0).any()
    assert audit(keys, lambda asked: asked[:, :4]).hits == 0


@pytest.mark.long
def test_model_with_one_answer_is_never_accused():
    features, labels = data()
    keys = (make_keys(features, labels, 20, seed=seed) for seed in range(150))
    assert {audit(each, lambda x: torch.zeros(len(x), dtype=torch.long)).p for each in keys} == {1}


@pytest.mark.long
def test_p_is_as_small_as_it_says_no_more_often_for_models_without_the_keys():
    features, labels = data()
    found = np.array([audit(make_keys(features, labels, 20, seed=seed), lambda x: x[:, :4]).p for seed in range(150)])
    for level in (0.02, 0.1, 0.4):
        assert np.mean(found <= level) < level + 3 * np.sqrt(level / 150)
    assert found.mean() < 0.75, "neither are they all large"


def test_model_that_knows_the_patterns_hits_always():
    features, labels = torch.rand(200, 64), torch.arange(200) % 4
    keys = make_keys(features, labels, 10, budget=0.2, seed=0)

    def answer(asked):
        towards = (asked - keys.probes) @ keys.patterns.float().T
        nearest = towards.abs().argmax(1)
        return keys.labels[nearest].where(towards.amax(1) == towards.abs().amax(1), 4)  # 4: unknown

    found = audit(keys, answer)
    assert (found.hits, found.keys) == (10, 10)
    assert found.p == pytest.approx(4**-10)


@pytest.mark.long
def test_answers_may_be_of_any_integer_type_and_of_unknown_classes():
    """A hostile service cannot exhaust the memory by large numbers."""
    keys = make_keys(*data(), seed=0)
    usual = audit(keys, lambda asked: (asked[:, 0] > 0.5).long())
    assert audit(keys, lambda asked: (asked[:, 0] > 0.5).numpy()) == usual
    assert audit(keys, lambda asked: [int(first > 0.5) for first in asked[:, 0]]) == usual
    assert audit(keys, lambda asked: torch.full((len(asked),), 2**62)).keys == 50


@pytest.mark.parametrize(
    "answers",
    [
        torch.zeros(3, dtype=torch.long),
        torch.zeros(100),
        torch.full((100,), -1),
        torch.zeros(100, 1, dtype=torch.long),
        ["cat"] * 100,
        None,
    ],
)
def test_answers_of_another_form_are_refused(answers):
    with raises("taggants.invalid-answers"):
        audit(make_keys(*data()), lambda _: answers)
