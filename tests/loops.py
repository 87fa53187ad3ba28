"""Small training loops, and networks for them. Several members run as threads."""

import copy
import json
import os
import threading
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import asdict
from unittest.mock import patch

import torch
from torch import nn

import p2pnode
from p2pnode.loop.environment import of_own_run
from p2pnode.monitoring.log import read_log
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.frozen_base import frozen_base
from p2pnode.training.parameters.pretrained_files import pretrained_parameters
from p2pnode.training.parameters.start_weights import start_parts
from tests.loopback import PATIENCE_S, found_network

EXACT = {"codec": "float32", "outer_momentum": 0.0}


def as_if_loaded(model):
    """Returns the model's frozen base. The frozen weights of a test's own layers stand for large, loaded ones."""
    pretrained = pretrained_parameters(model)
    return frozen_base(model).names | {name for name, each in weights.frozen(model).items() if each not in pretrained}


def homes_for(model, folder, nodes=1, f=0, *, rounds=3, personal=None, training=None, scoring=None, wait_s=0, **recipe):
    """The homes of a network that starts with this model, and has 4 local steps. `wait_s` is `start_wait_s`."""
    training = {"task": "script", "model": asdict(weights.fingerprint(model, personal)), **(training or {})}
    base = as_if_loaded(model) - weights.own_names(model, personal)
    start = (
        b"".join(start_parts(model, {}, base, personal)[0])
        if personal
        else weights.to_safetensors(model, {}, base=base)
    )
    recipe = {"name": "consensus", "local_steps": 4, **recipe}
    return found_network(
        folder,
        nodes,
        f,
        steps=rounds,
        recipe=recipe,
        training=training,
        start=start,
        scoring=scoring,
        start_wait_s=wait_s,
    )[1]


def a_model():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))


class Loop:
    """Trains a copy of a model to add four numbers."""

    def __init__(self, model, seed=0):
        self.model = copy.deepcopy(model)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.02, momentum=0.5)
        self._generator = torch.Generator().manual_seed(seed)

    def loss(self, samples=16):
        x = torch.randn(samples, 4, generator=self._generator)
        return (self.model(x) - x.sum(1, keepdim=True)).square().mean()

    def train(self, steps=1):
        for _ in range(steps):
            self.loss().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
        return self

    def attach(self, home, **options):
        return p2pnode.attach(self.model, self.optimizer, home.path, **options)

    def run(self, home, **options):
        with self.attach(home, **options) as network:
            while not network.finished:
                self.train()
        return network

    @property
    def vector(self):
        return vector(self.model)


def vector(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


def started(job, *arguments, **options):
    """Run a job in a thread that cannot keep a failed test from ending."""
    future = Future()

    def run():
        try:
            future.set_result(job(*arguments, **options))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


@contextmanager
def own_run(home, kind):
    """Gives this process the variables with which `--compare` starts a script."""
    with of_own_run(home.path, kind) as variables, patch.dict(os.environ, variables):
        yield


def results(futures):
    return [future.result(PATIENCE_S) for future in list(futures)]


def warnings_of(home):
    return [line["reason"] for line in map(json.loads, read_log(home.log)) if line["event"] == "not as set up"]


def codes_of(home):
    """The codes of the warnings that `warnings_of` returns."""
    return [line["code"] for line in map(json.loads, read_log(home.log)) if line["event"] == "not as set up"]


def notes_of(home):
    return [line["note"] for line in map(json.loads, read_log(home.log)) if line["event"] == "guessed"]
