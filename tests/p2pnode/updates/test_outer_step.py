import blake3
import numpy as np
import pytest

from p2pnode.config.consensus import Consensus
from p2pnode.updates import kernels
from p2pnode.updates.outer_step import OuterStep

LENGTH = 200


def run(sites, rounds, **settings):
    """The model after each round. `sites` gives their models for the round and the common one."""
    model, seen = np.arange(LENGTH, dtype=np.float32) / 64 - 1.51, []
    outer = OuterStep(Consensus(**settings), LENGTH, rounds, 1.0)
    for step in range(rounds):
        updates = np.float32(sites(step, model.copy())) - model
        mean = np.pad(updates.mean(axis=0), (0, kernels.padded(LENGTH) - LENGTH))

        class Mean:
            def __iter__(self, mean=mean):
                yield slice(0, LENGTH), mean.copy()

        outer.take(model, step, Mean(), float(np.median(np.abs(updates).max(axis=1))) * LENGTH**0.5)
        seen.append(model.copy())
    return np.array(seen)


@pytest.mark.parametrize("rounds", [1, 2, 10])
def test_converged_solvers_give_their_average_in_every_round(rounds):
    def solved(*_):
        return np.full((2, LENGTH), [[9.0], [11.0]])

    assert run(solved, rounds) == pytest.approx(10)
    assert run(solved, rounds, revision=2)[0] != pytest.approx(10, rel=0.2)


@pytest.mark.parametrize("codec", ["float32", "sparse"])
def test_weights_that_are_pruned_one_by_one_stay_zero(codec):
    def pruning(step, model):
        model[step + 1 :] += 1
        model[step] = 0
        return [model]

    assert not run(pruning, 20, codec=codec)[-1, :20].any()
    assert run(pruning, 20, codec=codec, revision=2)[-1, :20].all()


def test_frozen_weights_stay_while_the_others_keep_their_momentum():
    seen = run(lambda step, model: [model + ((np.arange(LENGTH) > 0) | (step < 5))], 20)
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


def test_bits_of_revision_3_are_fixed():
    def sites(step, model):
        return [model * (np.arange(LENGTH) != step) + np.arange(LENGTH) % 3 * (100 if step == 4 else 0.25)]

    assert blake3.blake3(run(sites, 8).tobytes()).hexdigest(8) == "1921483c034e2b91"
