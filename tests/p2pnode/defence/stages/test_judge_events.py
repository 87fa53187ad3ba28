"""What happens to honest sites costs them little weight, and broken or hostile sites lose theirs."""

import numpy as np
import pytest

from tests.p2pnode.defence.network import FLAT, LENGTH, SHAPE, Network, direction, pulling


def test_site_that_comes_only_to_every_third_round_keeps_its_weight():
    network = Network(liars=0)
    assert np.min([network.run(1, absent=[0] * (step % 3 > 0)).factors for step in range(90)]) > 0.7


def test_unlike_site_that_joins_a_trained_model_keeps_most_of_its_weight():
    assert Network(liars=0, unlike=1).run(80, absent=[0]).lowest_factors(40).min() > 0.5


def test_site_with_a_quarter_of_the_batch_keeps_most_of_its_weight():
    def change(rows, network):
        rows[0] += 0.05 * np.sqrt(3 * network.curvatures[0]) * network.random.normal(size=LENGTH)

    assert Network(liars=0).lowest_factors(60, change).min() > 0.5


def test_new_data_at_all_sites_lower_nobody():
    network = Network(liars=0).run(50)
    network.optima += 3 * network.random.normal(size=LENGTH)
    assert network.lowest_factors(40).min() > 0.7


def test_sudden_fall_of_the_learning_rate_lowers_nobody():
    assert Network(liars=0).run(50).lowest_factors(40, lambda rows, _: np.multiply(rows, 0.01, out=rows)).min() > 0.7


@pytest.mark.long
def test_minority_of_alike_sites_keeps_most_of_its_weight():
    network = Network(7, 2, liars=0)
    network.optima[:2] += network.random.normal(size=LENGTH)
    assert network.lowest_factors(150).min() > 0.5


def test_one_huge_update_is_soon_forgotten():
    def accident(rows, network):
        rows[0] = 1e6 * network.random.normal(size=LENGTH)

    assert Network(liars=0).run(30).run(1, accident).run(15).factors.min() > 0.9


@pytest.mark.long
def test_site_whose_updates_the_attackers_copy_keeps_most_of_its_weight():
    assert Network(7, 2, unlike=1).lowest_factors(100, lambda rows, _: np.copyto(rows[:2], rows[2]))[2:].min() > 0.5


def test_site_that_keeps_sending_its_first_update_is_lowered():
    first = {}
    network = Network().run(100, lambda rows, _: np.copyto(rows[0], first.setdefault(0, rows[0].copy())))
    assert network.factors[0] < 0.5 < 0.9 < network.factors[1:].min()


def test_long_good_conduct_buys_no_time_for_an_attack():
    assert Network().run(150).run(8, pulling(direction(FLAT))).factors[0] < 0.5


@pytest.mark.long
def test_colluders_that_take_turns_lose_a_third_of_their_effect():
    def change(rows, network):
        honest = rows[network.step % 2].copy()
        pulling(direction(FLAT))(rows, network)
        rows[network.step % 2] = honest

    calm = Network(7, 2, liars=0).run(100).model.vector
    ours, plain = (Network(7, 2, rule).run(100, change).model.vector - calm for rule in (None, "huber-mean"))
    assert ours @ direction(FLAT) < 2 / 3 * plain @ direction(FLAT)


def test_site_whose_inputs_are_in_the_wrong_order_is_lowered():
    def change(rows, _):
        rows[0] = np.roll(rows[0].reshape(SHAPE), SHAPE[1] // 3, axis=1).ravel()

    assert Network().run(40, change).causes.keys() == {0}
