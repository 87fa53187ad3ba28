"""Tests the learners of simulated nodes: random vectors and real training."""

import numpy as np
import pytest
import torch

from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.testbed.simulation.learners import (
    LENGTH,
    MIXTURES_MAX,
    ComputeConfig,
    RandomLearner,
    SharedMixer,
    SharedTraining,
)
from p2pnode.testbed.simulation.scenario import Scenario, training_settings
from p2pnode.training.datasets.partition import partition
from p2pnode.training.local_step import aggregate_received
from p2pnode.training.tasks.task import build
from p2pnode.training.trainer import Trainer

pytestmark = pytest.mark.long


SEED, NODE, NODES = 3, 1, 4
STEPS = 3


@pytest.fixture(autouse=True)
def _one_thread():
    torch.set_num_threads(1)


def chance(seed, process, recipe="trimmed", steps=9, **options):
    if recipe == "trimmed":  # A rule that rotates gets longer vectors.
        options.setdefault("rule", "trimmed-mean")
    four = Committee(4, 0)
    return RandomLearner(seed, process, build_recipe(recipe, four, **options), four, steps, aggregate_received)


def drawn(seed, process, steps=STEPS):
    learner = chance(seed, process)
    return np.stack([learner.train(step) for step in range(steps)])


# Shared aggregation.


def vectors(count, seed=0):
    return list(np.random.default_rng(seed).standard_normal((count, LENGTH)).astype(np.float32))


def test_equal_inputs_are_aggregated_once():
    mixer, rows = SharedMixer(), vectors(6)
    first = mixer("multi-krum", rows, 1, 0, None, pytest.fail)
    assert mixer("multi-krum", list(rows), 1, 3, None, pytest.fail)[0] is first[0]
    plain, kept = aggregate_received("multi-krum", rows, 1, 0, None, pytest.fail)
    assert np.array_equal(first[0], plain)
    assert first[1] == kept


@pytest.mark.parametrize(
    "other",
    [
        {"rule": "trimmed-mean"},
        {"f": 0},
        {"seed": 1},
        {"own": None},
        {"rows": vectors(7)},
        {"rows": [row.copy() for row in vectors(7)][::-1]},
    ],
    ids=str,
)
def test_different_inputs_are_aggregated_again(other):
    mixer, arguments = SharedMixer(), {"rule": "bucketing+median", "rows": vectors(7), "f": 1, "own": 0, "seed": 0}
    before = mixer(centre=None, warn=pytest.fail, **arguments)
    after = mixer(centre=None, warn=pytest.fail, **arguments | other)
    assert after[0] is not before[0]
    assert np.array_equal(after[0], aggregate_received(centre=None, warn=pytest.fail, **arguments | other)[0])


def test_rules_that_use_the_own_vector_are_not_shared():
    mixer, rows, centre = SharedMixer(), vectors(7), torch.zeros(LENGTH)
    first, second = (mixer("nearest-neighbour", rows, 3, own, None, pytest.fail)[0] for own in (0, 1))
    assert not np.array_equal(first, second)
    near, far = (mixer("comparative-elimination", rows, 3, 0, at, pytest.fail)[1] for at in (centre, centre + 100))
    assert near != far


def test_infinite_aggregate_is_replaced_by_the_own_vector():
    mixer, rows, warnings = SharedMixer(), vectors(4), []
    for row in rows[2:]:
        row[:] = np.nan
    for own in (0, 1):
        assert np.array_equal(mixer("median", rows, 1, own, None, warnings.append)[0], rows[own])
    assert len(warnings) == 2


def test_aggregate_cache_is_bounded():
    mixer = SharedMixer()
    for seed in range(3 * MIXTURES_MAX):
        mixer("median", vectors(4, seed), 1, 0, None, pytest.fail)
    assert len(mixer._cache) == MIXTURES_MAX


# Random vectors.


def test_random_vectors_depend_on_seed_and_process_only():
    assert np.array_equal(drawn(1, 2), drawn(1, 2))
    assert not np.array_equal(drawn(1, 2, 20), drawn(1, 3, 20))
    assert len({drawn(seed, 2, 20).tobytes() for seed in range(20)}) == 20
    assert not np.array_equal(*drawn(1, 2, 40).reshape(2, 20, LENGTH))


def test_all_processes_of_a_run_draw_from_the_same_distribution():
    kinds = []
    for seed in range(20):
        draws = [drawn(seed, process, 10) for process in range(3)]
        assert all(vectors.dtype == np.float32 and vectors.shape == (10, LENGTH) for vectors in draws)
        assert all(((vectors >= 0) & (vectors <= 1)).all() for vectors in draws)
        corners = {bool(np.isin(vectors, (0, 1)).all()) for vectors in draws}
        assert len(corners) == 1
        kinds += corners
    assert set(kinds) == {True, False}


def test_random_learner_descends_along_a_direction():
    direction = np.array([5, 6, 7], np.float32)
    model = chance(1, 2).descend(0, direction)
    assert model.dtype == np.float32
    assert np.array_equal(model, chance(1, 2).train(0) - direction)


def test_random_learner_differentiates_and_aggregates_by_the_rule():
    learner = chance(1, 2, "guanyu")
    model = np.array([5, 6, 7], np.float32)
    assert np.array_equal(learner.differentiate(0, model), chance(1, 2).train(0) - model)
    rows = [np.full(LENGTH, value, np.float32) for value in (0, 1, 5)]
    assert learner.mix(0, 0, rows, 0)[0].tolist() == [1.0] * LENGTH


def test_random_learner_draws_a_model_whose_elements_tell_their_places():
    learner = chance(1, 2, slices=2)
    for step, places in ((0, [0, 1, 2]), (1, [2, 3, 4]), (2, [0, 1, 2])):
        offsets = learner.train(step) - places
        assert ((offsets >= 0) & (offsets <= 1)).all()


def test_random_learner_keeps_outcomes_in_the_last_pass_and_over_a_restart():
    learner = chance(1, 2, slices=2, steps=4)
    learner.train(1)
    learner.adopt(2, np.array([0, 1, 2], np.float32))
    kept = learner.state()
    proposed = learner.train(3)
    assert proposed[0] == 2
    assert learner.adopt(3, np.array([2.5, 3.5, 4.5], np.float32)).tolist() == [0, 1, 2.5, 3.5, 4.5]
    learner.restore(kept)
    assert np.array_equal(learner.train(3), proposed)


# Training.


def training_of(settings, recipe, nodes, f=0):
    scenario = Scenario(nodes, 0, f, recipe, (), (), "random", settings.steps, settings)
    return SharedTraining(scenario, SEED, f, aggregate_received, ComputeConfig())


def shared_training(recipe="trimmed"):
    plan = build_recipe(recipe, Committee(NODES, 0))
    return training_of(training_settings("digits", recipe, STEPS), plan, NODES)


def test_simulated_nodes_keep_the_privacy_budget_with_draws_of_their_own():
    settings = training_settings("digits", "trimmed", STEPS, privacy=4.0)
    plan = build_recipe("trimmed", Committee(NODES, 0))
    shared = training_of(settings, plan, NODES)
    one, other = (shared.learner(node) for node in range(2))
    one.ask(0)
    assert one.train(0).any()
    assert 0 < one.trainer.private.spent <= 4.0
    assert not one.trainer.private.sample(0, 100).equal(other.trainer.private.sample(0, 100))


def training(recipe="trimmed"):
    return shared_training(recipe).learner(NODE)


def trainer(recipe):
    task = build("digits", None)
    part = partition(task.train.labels, NODE, NODES, SEED, None)
    schedule = training_settings("digits", recipe, STEPS)
    return Trainer(task, part, SEED, NODE, schedule, build_recipe(recipe, Committee(NODES, 0)), "cpu")


def test_simulated_models_equal_those_of_a_trainer():
    learner, by_hand = training(), trainer("trimmed")
    assert learner.length == len(by_hand.vector)
    for step in range(STEPS):
        vector, expected = learner.train(step), by_hand.step(step)
        assert np.array_equal(vector, expected.numpy())
        learner.adopt(step, vector)
        by_hand.adopt(expected)


def test_simulated_gradients_equal_those_of_a_trainer():
    learner, by_hand = training("jungle-rb"), trainer("jungle-rb")
    for step in (0, 1, 40):
        direction, expected = learner.train(step), by_hand.direction(step)
        assert np.array_equal(direction, expected.numpy())
        model, after = learner.descend(step, direction), by_hand.descend(step, expected)
        assert np.array_equal(model, after.numpy())
        learner.adopt(step, model)
        by_hand.adopt(after)


def test_restored_learner_repeats_its_steps():
    learner = training()
    learner.adopt(0, learner.train(0))
    kept = learner.state()
    first = learner.train(1)
    learner.adopt(1, first)
    learner.train(2)
    learner.restore(kept)
    assert np.array_equal(learner.train(1), first)


def test_infinite_update_is_discarded():
    for recipe, nothing in (("trimmed", lambda model: model), ("jungle-rb", np.zeros_like)):
        learner = training(recipe)
        model = np.full(learner.length, 3e38, np.float32)
        learner.adopt(0, model)
        assert np.array_equal(learner.train(1), nothing(model))
        assert np.array_equal(learner.descend(1, np.full(learner.length, -np.inf, np.float32)), model)
        assert np.array_equal(learner.trainer.vector.numpy(), model)


def test_models_with_a_preconditioner_are_evaluated():
    settings, recipe = training_settings("regression", "ipg", 1), build_recipe("ipg", Committee(6, 1))
    training = training_of(settings, recipe, 6, f=1)
    trainer = training.trainer(0)
    trainer.adopt(trainer.step(0))
    assert training.cohort.evaluate([trainer.vector]) == [trainer.evaluate()]
