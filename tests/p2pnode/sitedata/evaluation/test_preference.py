"""A model is preferred only for a gain that matters and is too large for chance, among all models of the set."""

from itertools import product

import numpy as np
import pytest

from p2pnode.sitedata.evaluation import preference
from p2pnode.sitedata.evaluation.preference import BRIER, agreement, brier_scores, preferred

means, each = preference.Tested, preference.Tested.of_samples

ERRORS = np.random.default_rng(0).exponential(size=200)


def chosen(main, *others, models=5):
    found = preferred({str(place): (main, other) for place, other in enumerate(others)}, models)
    return None if found is None else int(found.without)


@pytest.mark.parametrize("models", [1, 12])
def test_equally_good_models_are_preferred_by_chance_in_few_sets_of_any_size(models):
    random = np.random.default_rng(models)
    sets = ([each("loss", row) for row in random.exponential(size=(models + 1, 60))] for _ in range(1000))
    assert 5 <= sum(chosen(*one, models=models) is not None for one in sets) <= 35


def test_pairing_finds_a_gain_that_the_spread_of_the_samples_hides():
    assert chosen(each("loss", ERRORS), each("loss", 0.9 * ERRORS)) == 0
    assert chosen(each("loss", ERRORS), each("loss", 0.9 * ERRORS[::-1])) is None


def test_best_of_the_clearly_better_models_is_named_with_its_interval():
    others = [each("loss", factor * ERRORS) for factor in (0.9, 0.7, 2.0, 0.8)]
    assert chosen(each("loss", ERRORS), *others) == 1
    low, high = preferred({"a": (each("loss", ERRORS), others[1])}, 5).interval
    assert low < -0.3 * ERRORS.mean() < high < 0


@pytest.mark.parametrize(
    ("main", "other"),
    [
        (each("loss", ERRORS), each("loss", 0.96 * ERRORS)),
        (each("C-index", np.full(99, 0.7)), each("C-index", np.full(99, 0.709))),
        (each("C-index", np.full(99, 0.7)), each("C-index", np.full(99, 0.6))),
        (each("loss", ERRORS[:19]), each("loss", 0 * ERRORS[:19])),
        (each("loss", ERRORS, np.arange(200) % 19), each("loss", 0 * ERRORS, np.arange(200) % 19)),
        (each("loss", ERRORS), each("loss", 0 * ERRORS[1:])),
        (each("loss", ERRORS), each("loss", np.nan * ERRORS)),
        (each("loss", 0 * ERRORS), each("loss", 0 * ERRORS)),
        (each(BRIER, ERRORS, accuracy=0.8), each(BRIER, ERRORS / 2, accuracy=0.7)),
    ],
    ids=["small", "small share", "worse", "few", "few patients", "other data", "NaN", "perfect", "less often right"],
)
def test_certain_difference_is_not_enough(main, other):
    assert chosen(main, other) is None


def test_accuracy_that_is_lower_by_chance_does_not_hide_a_clear_gain():
    assert chosen(each(BRIER, ERRORS, accuracy=0.8), each(BRIER, ERRORS / 2, accuracy=0.78)) == 0


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_best_finite_model_beats_a_main_model_without_a_finite_score(value):
    main = each("loss", value * ERRORS)
    assert chosen(main, main, *(each("loss", factor * ERRORS) for factor in (2, 1, 3))) == 2
    assert chosen(main, main) is None


def test_rows_of_one_patient_count_once():
    gains, patients = np.repeat(np.tile([0.6, -0.4], 15), 20), np.repeat(np.arange(30), 20)
    assert chosen(each("loss", np.ones(600)), each("loss", 1 - gains)) == 0
    assert chosen(each("loss", np.ones(600), patients), each("loss", 1 - gains, patients)) is None


@pytest.mark.parametrize(
    ("measure", "main", "other", "samples", "expected"),
    [
        ("accuracy", 0.80, 0.84, 3000, "interval"),
        ("accuracy", 0.80, 0.84, 300, None),
        ("accuracy", 0.80, 0.84, None, None),
        ("accuracy", 0.70, 0.84, None, "size"),
        ("loss", 1.0, 0.8, 3000, None),
        ("loss", 1.0, 0.7, 3000, "size"),
        ("loss", -1.0, -1.3, None, "size"),
        ("loss", 1.0, 0.1, 49, None),
    ],
)
def test_mean_scores_need_a_larger_gain(measure, main, other, samples, expected):
    found = preferred({"a": (means(measure, main, samples), means(measure, other, samples))}, 5)
    assert (found and ("interval" if found.interval else "size")) == expected


@pytest.mark.parametrize(("f", "honest"), [(1, 0), (1, 1), (1, 2), (2, 2), (2, 3)])
def test_liars_neither_make_nor_reverse_the_answer_of_unanimous_honest_sites(f, honest):
    for lies, (sign, answer) in product(product((1e300, -1e300), repeat=f), ((1, "agree"), (-1, "disagree"))):
        assert agreement([*lies, *[sign] * honest], f) in (
            {answer} if honest > f else {answer * bool(honest), "unclear"}
        )


def test_brier_scores_have_the_usual_mean_and_are_worst_for_nan():
    risks, labels = np.random.default_rng(0).dirichlet(np.ones(3), 9), np.arange(9) % 3
    assert brier_scores(risks, labels).mean() == pytest.approx(((risks - np.eye(3)[labels]) ** 2).sum(1).mean() / 2)
    assert (brier_scores(risks * np.nan, labels) == 1).all()
