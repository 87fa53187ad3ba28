import numpy as np
import pytest
import torch
from scipy.stats import poisson

from p2pnode.sitedata.tables.losses import cox_loss, explained_deviance, poisson_loss
from tests.clinical_tables import partial_likelihood


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_cox_loss_is_efrons_likelihood_within_each_stratum(seed):
    rng = np.random.default_rng(seed)
    rows = rng.integers(1, 40)
    outputs = rng.normal(0, 2, rows).astype(np.float32)
    times, strata = rng.integers(0, rng.choice([1, 5, 1000]), rows), rng.integers(0, 3, rows)
    events = rng.random(rows) < rng.choice([0, 0.5, 1])
    expected = -sum(partial_likelihood(*(one[strata == s] for one in (outputs, times, events))) for s in range(3))
    labels = torch.tensor(np.column_stack([times, 4 * events, strata]), dtype=torch.float32)
    assert cox_loss(torch.tensor(outputs)[:, None], labels) == pytest.approx(4 * expected / rows, abs=1e-4)


def test_poisson_loss_is_the_likelihood_against_that_of_a_perfect_model():
    counts, exposures, rates = np.array([0.0, 1, 7]), np.array([0.5, 2, 3]), np.array([1.0, 0.2, 4])
    outputs, labels = torch.tensor(np.log(rates))[:, None], torch.tensor(np.column_stack([counts, np.log(exposures)]))
    expected = poisson.logpmf(counts, counts) - poisson.logpmf(counts, rates * exposures)
    assert poisson_loss(outputs, labels) == pytest.approx(expected.mean())
    assert explained_deviance(torch.full((3, 1), np.log(8 / 5.5)), labels) == pytest.approx(0, abs=1e-6)


@pytest.mark.parametrize(
    ("loss", "labels"), [(cox_loss, [[0, 1, 0], [0, 1, 0], [1, 1, 0]]), (poisson_loss, [[0, 0], [3, 1], [1, -9]])]
)
@pytest.mark.parametrize("outputs", [[1e6, -1e6, 0], [-1e6, -1e6, 1e6], [1e6, 1e6, -1e6]])
def test_model_that_an_attacker_has_blown_up_has_a_finite_gradient(loss, labels, outputs):
    outputs = torch.tensor(outputs)[:, None].requires_grad_()
    (value := loss(outputs, torch.tensor(labels, dtype=torch.float32))).backward()
    assert value.isfinite()
    assert outputs.grad.isfinite().all()
