"""Compares each likelihood with its textbook formula, which torch differentiates."""

import numpy as np
import pytest
import torch
from torch.autograd.functional import hessian, jacobian

from p2pnode.sitedata.tables.regression.likelihoods import Classes, Counts, EventTimes, Measurements, given_intercepts

RANDOM = np.random.default_rng(0)
ROWS = 24
X = np.column_stack([RANDOM.normal(size=(ROWS, 2)), np.ones(ROWS)])
NUMBERS, LABELS = RANDOM.normal(size=ROWS), RANDOM.integers(3, size=ROWS)
TIMES, EVENTS = RANDOM.integers(5, size=ROWS) * 1.0, RANDOM.random(ROWS) < 0.6


def squares(predictors):
    return -(torch.tensor(NUMBERS) - predictors[:, 0]).square().sum() / 2


def poisson(predictors):
    return (
        torch.distributions.Poisson((predictors[:, 0] + torch.tensor(NUMBERS)).exp())
        .log_prob(torch.tensor(LABELS))
        .sum()
    )


def cross_entropy(labels):
    def log_likelihood(predictors):
        logits = torch.nn.functional.pad(predictors, (1, 0))
        return -torch.nn.functional.cross_entropy(logits, torch.tensor(labels), reduction="sum")

    return log_likelihood


def efron(predictors):
    hazards, total = predictors[:, 0].exp(), predictors[EVENTS].sum()
    for time in np.unique(TIMES[EVENTS]):
        tied = EVENTS & (time == TIMES)
        for earlier in range(tied.sum()):
            total = total - (hazards[time <= TIMES].sum() - earlier / tied.sum() * hazards[tied].sum()).log()
    return total


OUTCOMES = {
    "linear": (Measurements(NUMBERS), squares),
    "logistic": (Classes(LABELS % 2, 2), cross_entropy(LABELS % 2)),
    "multinomial": (Classes(LABELS, 3), cross_entropy(LABELS)),
    "poisson": (Counts(LABELS * 1.0, NUMBERS), poisson),
    "cox": (EventTimes(TIMES, EVENTS), efron),
}


@pytest.mark.parametrize("kind", OUTCOMES)
def test_value_gradient_and_information_are_those_of_the_formula(kind):
    outcome, formula = OUTCOMES[kind]
    point = np.random.default_rng(1).normal(size=3 * outcome.outputs)

    def at(coefficients):
        return formula(torch.tensor(X) @ coefficients.reshape(-1, 3).T)

    fitted, at_zero = (outcome.at(X @ one.reshape(-1, 3).T) for one in (point, 0 * point))
    given = torch.tensor(point)
    assert fitted.log_likelihood - at_zero.log_likelihood == pytest.approx(float(at(given) - at(0 * given)))
    assert fitted.gradient(X) == pytest.approx(jacobian(at, given).numpy(), abs=1e-10)
    assert fitted.information(X) == pytest.approx(-hessian(at, given).numpy(), abs=1e-10)
    assert fitted.scores(X, np.arange(ROWS) // 5).sum(axis=0) == pytest.approx(fitted.gradient(X), abs=1e-10)


@pytest.mark.parametrize("kind", OUTCOMES)
def test_profile_has_the_best_intercepts_and_its_own_curvature(kind):
    outcome = OUTCOMES[kind][0]
    point = np.random.default_rng(2).normal(size=2 * outcome.outputs)

    def profile(slopes):
        fitted = outcome.with_intercepts(X[:, :2] @ slopes.reshape(-1, 2).T + 30)
        assert fitted.residuals.sum(axis=0) == pytest.approx(0, abs=1e-8)
        projection = given_intercepts(fitted.information(X), 3)
        return projection @ fitted.gradient(X), projection @ fitted.information(X) @ projection.T

    differences = [(profile(point - step)[0] - profile(point + step)[0]) / 2e-5 for step in 1e-5 * np.eye(len(point))]
    assert profile(point)[1] == pytest.approx(np.array(differences), abs=1e-5)


@pytest.mark.parametrize("kind", OUTCOMES)
def test_sums_stay_finite_at_the_farthest_point_that_a_liar_can_cause(kind):
    outcome = OUTCOMES[kind][0]
    predictors = X @ np.full((3, outcome.outputs), 1e6)
    for fitted in outcome.at(predictors), outcome.with_intercepts(predictors):
        assert np.isfinite([fitted.log_likelihood, *fitted.gradient(X), *fitted.information(X).ravel()]).all()
