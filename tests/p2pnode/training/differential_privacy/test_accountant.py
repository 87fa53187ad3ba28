import math
from statistics import NormalDist

import pytest

from p2pnode.training.differential_privacy.accountant import (
    Spending,
    epsilon,
    largest_rate,
    noise_multiplier,
    require_budget_left,
)
from tests.raising import raises

pytestmark = pytest.mark.long


DELTA = 1e-5

# (sample rate, noise multiplier, sums) → ε at δ = 1e-5, by two other accountants:
#   dp-accounting 0.6.0: pld.privacy_loss_distribution.from_gaussian_mechanism(noise, sampling_prob=rate,
#       value_discretization_interval=1e-5).self_compose(sums).get_epsilon_for_delta(1e-5)
#   opacus 1.6.0: accountant = PRVAccountant(); accountant.history = [(noise, rate, sums)];
#       accountant.get_epsilon(1e-5, eps_error=1e-3)
REFERENCE = {
    (0.01, 1.0, 1000): (1.82824, 1.82937),
    (0.128, 2.0, 200): (4.43193, 4.43319),
    (0.128, 0.8, 200): (20.10918, 20.11121),
    (0.5, 10.0, 200): (2.96777, 2.96894),
    (1.0, 30.0, 100): (1.27109, 1.27217),
    (0.001, 0.7, 20000): (1.64841, 1.64956),
}


@pytest.mark.parametrize("spent", REFERENCE)
def test_epsilon_is_that_of_two_other_accountants_within_a_hundredth(spent):
    by_pld, by_prv = REFERENCE[spent]
    ours = epsilon([Spending(*spent)], DELTA, magnitude=by_pld)
    assert by_pld <= ours <= 1.01 * by_pld
    assert by_prv == pytest.approx(ours, rel=0.01)


def test_runs_add_up_to_less_than_their_sum():
    """dp-accounting gives 9.1282 for both: from_gaussian_mechanism(…).self_compose(…).compose(…)."""
    one, other = Spending(0.01, 2.0, 1000), Spending(0.128, 1.0, 100)
    together = epsilon([one, other], DELTA, 9)
    assert 9.128 <= together <= 9.22
    assert together < epsilon([one], DELTA) + epsilon([other], DELTA, 9)
    assert epsilon([], DELTA) == epsilon([Spending(0.1, 1.0, 0)], DELTA) == 0
    assert epsilon([Spending(0.5, 0.05, 100)], DELTA) == float("inf")


@pytest.mark.parametrize(("budget", "before"), [(1.0, ()), (8.0, (Spending(0.3, 2.0, 60),))])
def test_noise_is_the_least_that_keeps_the_budget(budget, before):
    noise = noise_multiplier(budget, DELTA, 0.3, 60, before)
    assert epsilon([*before, Spending(0.3, noise, 60)], DELTA, budget) <= budget
    assert epsilon([*before, Spending(0.3, noise / 1.01, 60)], DELTA, budget) > budget


def test_spent_budget_is_refused():
    before = [Spending(0.3, 1.0, 60)]
    with raises("privacy.spent", match="privacy = 4: "):
        noise_multiplier(4.0, DELTA, 0.3, 60, before)


def test_failures_of_all_sums_are_taken_from_delta():
    earlier, now = Spending(0.5, 10.0, 30, failure=2e-7), Spending(0.2, 4.0, 10, failure=3e-7)
    certain = [Spending(0.5, 10.0, 30), Spending(0.2, 4.0, 10)]
    assert epsilon([earlier, now], DELTA) == pytest.approx(epsilon(certain, 1e-6), rel=1e-3)
    assert epsilon([earlier, now], DELTA) > 1.1 * epsilon(certain, DELTA)
    assert epsilon([earlier, now, now], DELTA) == math.inf


@pytest.mark.parametrize("before", [(), (Spending(1.0, 20.0, 10, 1e-7),)])
def test_largest_rate_keeps_the_budget_and_a_larger_one_does_not(before):
    rate = largest_rate(1.0, DELTA, Spending(1.0, 5.0, 25, 1e-7), 1e-3, before)
    kept, larger = (epsilon([*before, Spending(each, 5.0, 25, 1e-7)], DELTA) for each in (rate, 1.003 * rate))
    assert kept <= 1 < larger


def test_largest_rate_lies_between_the_least_and_the_wanted_one_or_is_zero():
    assert largest_rate(1.0, DELTA, Spending(0.1, 5.0, 25), 1e-3) == 0.1
    assert largest_rate(1.0, DELTA, Spending(1.0, 5.0, 25), 0.26) == 0
    with raises("privacy.spent"):
        largest_rate(1.0, DELTA, Spending(0.1, 5.0, 25), 1e-3, [Spending(1.0, 1.0, 1)])


def exact_delta(budget, noise, sums):
    """The δ at ε = `budget` of Gaussian sums over all examples, which has a closed form."""
    mu, below = math.sqrt(sums) / noise, NormalDist().cdf
    return below(mu / 2 - budget / mu) - math.exp(budget) * below(-mu / 2 - budget / mu)


@pytest.mark.parametrize(("budget", "delta", "sums"), [(0.5, 1e-2, 1), (1.0, 1e-8, 4), (3.0, 1e-4, 9)])
def test_noise_for_all_examples_gives_the_wanted_delta_by_the_exact_formula(budget, delta, sums):
    noise = noise_multiplier(budget, delta, 1.0, sums)
    assert exact_delta(budget, noise, sums) <= delta < exact_delta(budget, noise / 1.02, sums)


def test_run_needs_two_hundredths_of_the_budget():
    before = [Spending(1.0, 5.0, 4)]
    spent = epsilon(before, DELTA)
    require_budget_left(spent / 0.97, DELTA, before)
    with raises("privacy.spent"):
        require_budget_left(spent / 0.99, DELTA, before)


def test_run_after_one_that_spent_most_of_the_budget_gets_the_noise_of_the_exact_formula():
    """Four sums with the noise σ reveal as much as 4·(5/σ)² sums with the noise 5."""
    noise = noise_multiplier(1.7, DELTA, 1.0, 4, [Spending(1.0, 5.0, 4)])
    kept, broken = (exact_delta(1.7, 5.0, 4 + 4 * (5 / each) ** 2) for each in (noise, noise / 1.1))
    assert kept <= DELTA < broken
