from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.quality import lockstep
from benchmarks.quality.long_workloads import MeanEmbedding, long_adam
from benchmarks.quality.members import USUAL, Habits, Members
from benchmarks.quality.training import Site, initial_model
from benchmarks.quality.workloads import SGD, AdamW, cross_entropy, linear
from tests.benchmarks.quality import own_words

DIGITS = replace(long_adam(None, 0), steps=12, schedule=linear)
WITH_SGD = replace(DIGITS, optimizer=SGD, lr=0.05)
WORDS = replace(
    own_words.workload(None, 0, 5),
    model=lambda: nn.Sequential(MeanEmbedding(450, 4, padding_idx=3), nn.Linear(4, 20)),
    steps=12,
    batched=True,
)
UNUSUAL = {
    0: Habits(pace=0.5),
    1: Habits(misses=lambda step: step == 1),
    2: Habits(script=lambda work: replace(work, lr=3 * work.lr)),
}


def move(work, attacks=(), own=None, **settings):
    """Returns the change of the model in three rounds, and the number of sites that have trained by themselves."""
    alone, train = set(), Site.train
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Site, "train", lambda site, steps: (alone.add(site), train(site, steps)))
        model = lockstep.attacked_model(work, 0, 1, attacks, weighs=True, own=own or {}, local_steps=4, **settings)
    after, before = (nn.utils.parameters_to_vector(one.parameters()) for one in (model, initial_model(work, 0)))
    return (after - before).detach(), len(alone)


@pytest.mark.parametrize(
    ("work", "settings", "alone"),
    [
        (DIGITS, {"attacks": ["aimed=trained=1+goal=mislabel+rows=all+reach=2", "sizes-mute"]}, 0),
        (WORDS, {"attacks": ["ascent=sgd"], "recipe": "trimmed"}, 0),
        (replace(WITH_SGD, loss=lambda *batch: 2 * cross_entropy(*batch)), {"attacks": ["ipm"], "masks": True}, 0),
        (WITH_SGD, {"attacks": ["climb", "alie"], "own": UNUSUAL}, 3),
    ],
)
def test_batch_trains_the_model_of_sites_that_run_one_by_one(work, settings, alone):
    (batched, outside), (expected, all_sites) = move(work, **settings), move(replace(work, batched=False), **settings)
    assert (outside, all_sites) == (alone, 5)
    assert (batched - expected).norm() < 0.003 * expected.norm()


def test_batch_states_the_gradient_sizes_that_observers_read():
    def updates(work):
        sites = [Site(work, initial_model(work, 0), [part], 0) for part in range(2)]
        members = Members(dict.fromkeys(sites, USUAL), None, 4, always_attacks=False, reads_sizes=True)
        return members.updates(0, members.honest, sites[0].vector.clone()).values()

    for batched, expected in zip(updates(WORDS), updates(replace(WORDS, batched=False)), strict=True):
        assert np.mean(batched.reading.sizes == expected.reading.sizes) > 0.99


def with_layer(layer):
    return {"model": lambda: nn.Sequential(layer(), nn.Linear(64, 10))}


@pytest.mark.parametrize(
    "change", [{"clip": 0.1}, {"optimizer": AdamW}, with_layer(nn.Dropout), with_layer(partial(nn.BatchNorm1d, 64))]
)
def test_workload_that_a_batch_would_change_runs_one_by_one(change):
    work = replace(WITH_SGD, **change)
    assert torch.equal(move(work)[0], move(replace(work, batched=False))[0])


def test_trimmed_keeps_the_bounds_that_the_scripts_impose():
    def clamping(weights, lr):
        optimizer = SGD(weights, lr=lr)
        optimizer.register_step_post_hook(lambda *_: weights[0].data.clamp_(-0.0625, 0.0625))
        return optimizer

    work = replace(WITH_SGD, optimizer=clamping)
    model = lockstep.attacked_model(work, 0, 1, ["random"], weighs=False, own={}, recipe="trimmed", local_steps=1)
    assert model[0].weight.abs().max() == 0.0625
