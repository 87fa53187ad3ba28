from dataclasses import replace

import pytest
import torch
from torch import nn

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.training.tasks.task import build
from p2pnode.training.trainer import Trainer


def a_learner(local_steps=3, personal=None):
    def model():
        return nn.Sequential(nn.Linear(64, 16), nn.BatchNorm1d(16), nn.Linear(16, 10))

    task = replace(build("digits", None), factory=model, personal=personal)
    training = Training(steps=2, local_batch=8, momentum=0.9, lr=0.05)
    return Trainer(task, torch.arange(100), 0, 0, training, Recipe("trimmed", (), local_steps=local_steps), "cpu")


@pytest.mark.parametrize("personal", [None, "2"])
def test_update_is_added_in_place_and_can_be_repeated(personal):
    learner = a_learner(personal=personal)
    base, into = learner.vector, torch.ones(learner.length)
    assert learner.add_update(0, base, into) == 3
    assert torch.equal(learner.vector, base)
    assert torch.equal(into, 1 + (learner.step(0) - base))


def test_round_ends_early_when_the_node_has_enough():
    learner = a_learner()
    base, into = learner.vector, torch.zeros(learner.length)
    assert learner.add_update(0, base, into, lambda taken: taken == 2) == 2
    assert torch.equal(into, a_learner(local_steps=2).step(0) - base)


def test_common_statistics_outlast_an_evaluation():
    learner = a_learner()
    own = learner.statistics()
    learner.adopt_statistics(own + 1)
    learner.evaluate(10)
    assert torch.equal(learner.module[1].running_var, own[16:] + 1)
