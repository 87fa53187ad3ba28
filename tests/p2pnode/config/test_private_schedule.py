import math

import pytest

from p2pnode.config import private_schedule as formulas
from p2pnode.training.differential_privacy.accountant import Spending, epsilon, noise_multiplier

pytestmark = pytest.mark.long


MODEL = formulas.Tolerance(weight_noise=0.1, stride=2.0, clip=1.0, gradients=200, batch=512)


@pytest.mark.parametrize(("budget", "delta"), [(0.3, 1e-5), (1, 1e-7), (8, 1e-5)])
def test_mu_gives_the_noise_that_the_accountant_finds(budget, delta):
    noise = math.sqrt(20) / formulas.gaussian_mu(budget, delta)
    assert epsilon([Spending(1.0, noise, 20)], delta, budget) == pytest.approx(budget, rel=0.02)


def test_earlier_runs_leave_the_rest_of_the_budget():
    runs = [Spending(1.0, 1 / mu, 1) for mu in (formulas.gaussian_mu(2, 1e-5), formulas.gaussian_mu(3, 1e-5, spent=2))]
    assert epsilon(runs, 1e-5, 3) == pytest.approx(3, rel=0.02)


def test_sampled_batch_needs_little_more_noise_than_all_samples():
    mu = formulas.gaussian_mu(1, 1e-5)
    batch = formulas.sampled_batch(mu, 5000, 100)
    assert batch < 500
    assert noise_multiplier(1, 1e-5, batch / 5000, 100) / batch < 1.2 * 10 / mu / 5000


def test_padded_sites_have_the_noise_of_their_pooled_rows():
    assert formulas.own_noise(0.5, [10, 90, 200, 300], 300) == pytest.approx(2 / 0.5 / 600)
    assert formulas.own_noise(0.5, [100] * 4, 10) == pytest.approx(2 / 0.5 / 400)


@pytest.mark.parametrize(("noise", "stated", "gradients"), [(0.1, None, 20), (0.002, None, 50), (0.002, 500, 500)])
def test_weights_end_with_the_tolerated_noise(noise, stated, gradients):
    pace = formulas.pace(noise, MODEL, stated)
    assert pace.gradients == gradients
    assert pace.gradients * pace.stride / 2 * noise == pytest.approx(MODEL.weight_noise)


def test_little_noise_makes_neither_an_endless_run_nor_unstable_steps():
    assert formulas.pace(1e-9, MODEL) == formulas.PrivateSteps(200, 2.0)
    assert formulas.of_task(10**6, step_size=1e-4, gradients=100, batch=8).stride < 0.01
