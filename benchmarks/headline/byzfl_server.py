"""Trains a trial by ByzFL's clients and trusted server. The task, batches, step sizes and attackers are ours."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.headline.byzfl_rules import reference_to
from benchmarks.support import byzfl_library
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.harness.lockstep import Colluders, Proposals, run_in_lockstep
from p2pnode.testbed.simulation.learners import SharedMixer, SharedTraining
from p2pnode.testbed.simulation.outcome import Arrivals, Measurements, Outcome
from p2pnode.testbed.simulation.server import served
from p2pnode.testbed.simulation.trial import Trial
from p2pnode.training.datasets.partition import batch
from p2pnode.training.parameters.flat_model import is_finite
from p2pnode.training.tasks.user_task import load_task

_MODEL = "model_of_the_task"
"""ByzFL finds a model by its name in one module, so ours is added there."""

_DIVERGED = 1e6
"""A run ends at such a weight, before the honest gradients overflow."""


class _Federation:
    """ByzFL's server and honest clients, and our attackers' trainers, as a `Network`."""

    def __init__(self, trial: Trial, rule: str, is_absent: bool) -> None:
        sweep, settings, seed = trial.sweep(), trial.training(), trial.seed
        scenario, task = sweep.scenario(seed), load_task(trial.task, trial.data_dir)
        recipe, self.attackers = served(scenario.recipe), scenario.byzantine_members
        self.training = SharedTraining(settings, recipe, seed, trial.nodes, trial.f, SharedMixer(), sweep.machine(1))
        self._trainers = {one: self.training.learner(one, scenario.attacks_of(one)) for one in self.attackers}
        self.colluders = Colluders(
            trial.attack, len(self.attackers), scenario.committee, reference_to(rule), trial.steps, seed
        )
        self.arrivals = Arrivals()
        setattr(byzfl_library.imported("byzfl.fed_framework.models"), _MODEL, partial(task.model, seed))
        train, test = (TensorDataset(*samples.take(torch.arange(len(samples)))) for samples in (task.train, task.test))
        self._clients = {}
        for member in scenario.honest[: trial.nodes - is_absent]:
            part = task.part(member, trial.nodes, seed, trial.alpha)
            rows = [part[batch(len(part), settings.local_batch, seed, member, step)] for step in range(trial.steps)]
            batches = DataLoader(train, sampler=rows, batch_size=None)
            self._clients[member] = byzfl_library.new_client(_MODEL, "CrossEntropyLoss", settings.momentum, batches)
        self._step_size_at = partial(settings.step_size_at, local_steps=1, gradients=trial.steps)
        self.server = byzfl_library.new_server(_MODEL, rule, trial.f, settings.step_size, DataLoader(test))
        self.model: Tensor = self.server.get_flat_parameters()

    def propose(self, step: int, attackers: Sequence[PeerId]) -> Proposals:
        honest = byzfl_library.next_momenta(self.server, [*self._clients.values()])
        own = {member: torch.from_numpy(self._trainers[member].train(step)) for member in attackers}
        return Proposals(dict(zip(self._clients, honest, strict=True)), own)

    def aggregate(self, step: int, vectors: Mapping[PeerId, Tensor]) -> None:
        """Drops a vector that is too long or not finite, as a node does. ByzFL has no such check."""
        valid = {member: one for member, one in vectors.items() if len(one) == len(self.model) and is_finite(one)}
        self.arrivals.count(valid.keys())
        self.server.optimizer.param_groups[0]["lr"] = self._step_size_at(step)
        # The clients return their own buffers, and some rules of ByzFL clip in place.
        self.server.update_model_with_gradients([one.clone() for one in valid.values()])
        self.model = self.server.get_flat_parameters()
        for trainer in self._trainers.values():
            trainer.adopt(step, self.model.numpy().copy())


def by_byzfl(trial: Trial, _progress: object, *, rule: str, is_absent: bool) -> Outcome:
    """Runs a trial whose workers send their momenta to a server. If `is_absent`, the last worker sends nothing."""
    federation = _Federation(trial, rule, is_absent)
    measurements = Measurements(federation.training.cohort.evaluate, 1, trial.evaluate_every, trial.evaluate_samples)
    for steps in run_in_lockstep(federation, federation.colluders, trial.steps):
        measurements.adopted(PeerId(0), steps, federation.model.numpy())
        if not federation.model.abs().max() < _DIVERGED:
            break
    outcome = measurements.outcome({PeerId(0): federation.model})
    return replace(outcome, reached=federation.arrivals.share_of(federation.attackers))
