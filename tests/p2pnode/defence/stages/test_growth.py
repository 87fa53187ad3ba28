"""The cap stops updates that grow with the weights, and lets all others pass."""

import numpy as np
import pytest

from p2pnode.config.genesis import RecipeSettings, Training
from p2pnode.defence.stages.growth import GROWTH_ROOM, GrowthCap, model_size
from p2pnode.defence.stages.outer_step import JUMP
from p2pnode.node.rounds.first_model import first_model
from p2pnode.protocols.committee import Committee
from p2pnode.updates.payload import Claim
from tests.p2pnode.defence.network import Network, unit

LENGTH, ROUNDS = 256, 100


def network(f=1, **settings):
    chosen = RecipeSettings(name="consensus", **settings or {"codec": "float32"}).for_new_network()
    training = Training(steps=ROUNDS, local_batch=1, momentum=0.9, lr=1.0)
    return first_model(np.ones(LENGTH, np.float32), chosen.recipe(Committee(5, f)), training, f)


def uncapped(f=1):
    model = network(f)
    model.cap = None
    return model


def run(model, updates, rounds=ROUNDS):
    random = np.random.default_rng(0)
    for step in range(rounds):
        rows = updates(step, model.vector, random.normal(size=(5, LENGTH)) / LENGTH**0.5)
        model.advance(step, {member: model.format.encode(row, Claim()) for member, row in enumerate(rows)})
    return model.vector


def growing(step, weights, noise):
    return 0.1 * np.linalg.norm(weights) * noise + 0.02 * weights


def test_updates_that_grow_with_the_weights_do_not_explode():
    capped, free = (np.linalg.norm(run(make(), growing)) for make in (network, uncapped))
    assert 10 * capped < free


@pytest.mark.parametrize(
    "rate",
    [
        lambda step: min(1, (step + 1) / 50),
        lambda step: min(1, 10 ** (step / 5 - 6)),
        lambda step: 1 - step % 30 / 30,
        lambda step: 0.01 if step < 60 else 1,
        lambda step: 0.7**step if step < 70 else 1,
    ],
    ids=["warm-up", "self-tuning rate", "restarts", "unfrozen layers", "new data after a loss near zero"],
)
def test_updates_that_grow_before_the_weights_are_left_whole(rate):
    """Two sites have a fifth of the rate of the others."""

    def updates(step, weights, noise):
        return 0.02 * rate(step) * noise * [[1], [1], [5], [5], [5]]

    assert np.array_equal(run(network(), updates), run(uncapped(), updates))


def test_f_plus_one_sites_with_a_far_higher_rate_are_shortened_to_the_room_of_the_others():
    model, rows = network(), np.eye(5, LENGTH) * [[1], [1], [1], [5], [5]]
    sent = {member: model.format.encode(row, Claim()) for member, row in enumerate(rows)}
    aggregate = model.preview(50, sent)
    assert aggregate[3] / aggregate[0] == pytest.approx(GROWTH_ROOM)


def test_weights_that_all_sites_load_arrive_whole_while_the_cap_binds():
    loaded = np.linspace(-500, 500, LENGTH)

    def updates(step, weights, noise):
        return growing(step, weights, noise) if step < 50 else loaded - weights + noise

    assert run(network(), updates, 51) == pytest.approx(loaded, abs=0.2)


@pytest.mark.parametrize("at", [0, 3, 60])
def test_loaded_weights_neither_widen_the_cap_nor_throttle_later_rounds(at):
    def updates(step, weights, noise):
        return 20 + 0.01 * noise if step == at else noise * (0.01 if step < 70 else 0.5)

    assert np.array_equal(run(capped := network(), updates), run(uncapped(), updates))
    assert capped.cap.table[2] < 0.5


def test_network_without_attackers_is_never_capped():
    assert np.array_equal(run(network(f=0), growing), run(uncapped(f=0), growing))


@pytest.mark.parametrize(
    ("settings", "is_capped"),
    [({}, True), ({"shared_noise": True}, False)],
)
def test_only_a_masked_genesis_without_shared_noise_has_the_cap(settings, is_capped):
    assert (network(secure_aggregation=True, **settings).cap is not None) == is_capped


def test_masked_mean_and_its_usual_length_shrink_alike_and_get_more_room_in_the_last_round():
    cap, weights = GrowthCap(), np.ones(LENGTH, np.float32)
    size, tenfold = model_size(LENGTH, LENGTH), model_size(100 * LENGTH, LENGTH)
    assert [cap.shorten_mean(weights / 64, 1, size, is_last=False) for _ in range(50)] == [1] * 50
    mean = weights.copy()
    assert (cap.shorten_mean(mean, 64, tenfold, is_last=False), mean[0]) == (1.5, 1.5 / 64)
    assert cap.shorten_mean(mean, 64, tenfold, is_last=True) == 64


def move_of_one_round(n, f, at, seed, sizes):
    """In round `at`, the attackers and the last honest site send updates that are so many times too long."""
    sites = Network(n, f, seed=seed, steps=20).run(at)
    before, random = sites.model.vector.copy(), np.random.default_rng(seed)

    def change(rows, _):
        accident = unit([rows[-1], random.normal(size=len(before)), np.ones(len(before))][random.integers(3)])
        way = unit([accident, -accident, random.normal(size=len(before)), -rows[f]][random.integers(4)])
        rows[-1], rows[:f] = np.linalg.norm(rows[-1]) * np.c_[[*sizes]] * [accident, way]
        lengths.append(np.linalg.norm(rows[f]))

    lengths = []
    return np.linalg.norm(sites.run(1, change).model.vector - before) / lengths[0]


@pytest.mark.long
@pytest.mark.parametrize("at", [0, 10, 19], ids=["first round", "middle round", "last round"])
@pytest.mark.parametrize(("n", "f"), [(4, 1), (5, 1), (7, 2)])
def test_huge_honest_update_beside_f_attackers_moves_the_model_about_as_far_as_a_usual_update(n, f, at):
    random = np.random.default_rng([n, at])
    for seed in range(25):
        accident = 10 ** random.uniform(1, 12)
        sizes = accident, accident * random.choice([1e-3, 0.5, 1, 1, 2, 1e3])
        assert move_of_one_round(n, f, at, seed, sizes) < 1.2 * max(JUMP, GROWTH_ROOM)
