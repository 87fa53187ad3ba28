"""A trainer of a user's small task."""

import torch
from torch import nn
from torch.nn import functional

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.training.tasks.user_task import make_task
from p2pnode.training.trainer import Trainer

X = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
Y = (X.sum(1) > 0).long()


def net():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))


def a_trainer(factory=net, data=(X, Y), *, local_steps=1, home=None, common_epoch=None, **parts):
    """An epoch has 4 gradient steps, and the run 60 steps."""
    torch.set_num_threads(1)
    task = make_task("mine", factory, data, functional.cross_entropy, **parts)
    schedule, recipe = Training(steps=60, local_batch=10, momentum=0.0, lr=0.1), Recipe("", (), local_steps=local_steps)
    return Trainer(
        task, torch.arange(len(task.train)), 3, 0, schedule, recipe, "cpu", home=home, common_epoch=common_epoch
    )


def advance(trainer, steps):
    for t in steps:
        trainer.adopt(trainer.step(t))
    return trainer
