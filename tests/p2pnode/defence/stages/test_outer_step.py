import blake3
import numpy as np
import pytest

from p2pnode.config.round_settings import Consensus
from p2pnode.defence.stages.outer_step import Chunks, OuterStep

LENGTH = 200


def run(sites, rounds, **settings):
    """The model after each round. `sites` gives their models for the round and the common one."""
    model, seen = np.arange(LENGTH, dtype=np.float32) / 64 - 1.51, []
    outer = OuterStep(Consensus(**settings), LENGTH, rounds, 1.0)
    for step in range(rounds):
        updates = np.float32(sites(step, model.copy())) - model
        outer.take(
            model, step, Chunks(updates.mean(axis=0)), float(np.median(np.abs(updates).max(axis=1))) * LENGTH**0.5
        )
        seen.append(model.copy())
    return np.array(seen)


@pytest.mark.parametrize("rounds", [1, 2, 10])
def test_converged_solvers_give_their_average_in_every_round(rounds):
    def solved(*_):
        return np.full((2, LENGTH), [[9.0], [11.0]])

    assert run(solved, rounds) == pytest.approx(10)


@pytest.mark.parametrize("codec", ["float32", "sparse"])
def test_weights_that_are_pruned_one_by_one_stay_zero(codec):
    def pruning(step, model):
        model[step + 1 :] += 1
        model[step] = 0
        return [model]

    assert not run(pruning, 20, codec=codec)[-1, :20].any()


def test_frozen_weights_stay_while_the_others_keep_their_momentum():
    def sites(step, model):
        return [model + update * ((np.arange(LENGTH) > 0) | (step < 5)) for update in (4, -2)]

    seen = run(sites, 20)
    assert len(set(seen[4:, 0])) == 1
    assert seen[9, 1] - seen[8, 1] > 1.5


def test_weights_that_the_sites_load_are_taken_as_they_are():
    seen = run(lambda step, model: [np.full(LENGTH, -50.0) if step == 5 else model + 0.1], 20)
    assert seen[5] == pytest.approx(-50)
    assert seen[6] == pytest.approx(-49.9, abs=0.05)


def test_long_updates_that_cancel_do_not_empty_the_momentum():
    seen = run(lambda _, model: [model + 101, model - 99], 40)
    assert seen[19, 0] - seen[18, 0] > 8


@pytest.mark.parametrize("rounds", [3, 4, 5])
def test_final_model_keeps_the_bounds_of_the_sites(rounds):
    seen = run(lambda step, model: [np.minimum(model + 0.5, 1)], rounds)
    assert seen[-1].max() == pytest.approx(1) != seen.max()


def test_sites_that_agree_move_the_model_as_far_as_they_moved():
    def moves(**settings):
        return np.diff(run(lambda _, model: [model + 1] * 2, 20, **settings)[:10, 0])

    assert moves() == pytest.approx(1, rel=1e-5)
    assert moves(outer_lr=1.4) == pytest.approx(2, rel=1e-5)


@pytest.mark.parametrize("spread", [0.5, 1, 2])
def test_momentum_makes_up_for_what_cancels_and_no_more(spread):
    seen = run(lambda _, model: [model + 1 + spread * sign * (-1) ** np.arange(LENGTH) for sign in (1, -1)], 40)
    assert seen[19] - seen[18] == pytest.approx(min(1 + spread, 0.7 * (1.95 + 0.95**2 * 0.8 * (1 + spread))), rel=1e-4)


def test_aggregate_that_is_longer_than_the_usual_update_is_taken_as_it_is():
    seen = run(lambda _, model: [model + 1, model + 1, model + 4], 20)
    assert np.diff(seen[:10, 0]) == pytest.approx(2, rel=1e-5)


def test_bits_are_fixed():
    def sites(step, model):
        return [model + np.where(np.arange(LENGTH) % period == step % period, -0.3, 0.3) for period in (7, 11)]

    assert blake3.blake3(run(sites, 12).tobytes()).hexdigest(8) == "01762dcca3479b47"


def moved_by(outer, step, aggregate, usual_length):
    """How far each weight moves in a round in which all entries of the aggregate, and of a usual update, are equal."""
    model = np.full(LENGTH, 1000, np.float32)
    outer.take(model, step, Chunks(np.full(LENGTH, aggregate, np.float32)), usual_length * LENGTH**0.5)
    return model - 1000


@pytest.mark.parametrize("rate", [0.25, 1.0, 3.0])
def test_step_without_momentum_is_the_aggregate_times_the_outer_rate(rate):
    outer = OuterStep(Consensus(outer_lr=rate, outer_momentum=0.0), LENGTH, 3, 1.0)
    assert all(moved_by(outer, step, 2, 2) == pytest.approx(2 * rate) for step in range(3))


@pytest.mark.parametrize(("memory", "reach"), [(0.25, 0.2), (1.0, 0.8), (50.0, 0.8)])
def test_inherited_momentum_is_shorter_than_a_usual_update_however_long_the_rounds_are(memory, reach):
    outer = OuterStep(Consensus(), LENGTH, 100, memory)
    for step in range(10):
        moved_by(outer, step, 1, 1)
    assert outer.momentum[:LENGTH] == pytest.approx(0.95 * reach + 1)


@pytest.mark.parametrize(("aggregate", "jumps"), [(49, False), (51, True)])
def test_long_aggregate_is_a_jump_only_if_less_than_half_of_the_updates_cancels(aggregate, jumps):
    outer = OuterStep(Consensus(), LENGTH, 100, 1.0)
    moved_by(outer, 1, 1, 1)
    moved_by(outer, 2, aggregate, 100)
    assert outer.momentum[:LENGTH] == pytest.approx(0 if jumps else 0.95 + aggregate)
