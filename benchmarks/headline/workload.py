"""A task under `consensus` as a workload, whose sites train as one batch in a single process."""

import math
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import cast

import torch

from benchmarks.quality.data import Samples
from benchmarks.quality.lockstep import attacked_model
from benchmarks.quality.members import Habits
from benchmarks.quality.network import LOCAL_STEPS
from benchmarks.quality.results import ROOT, Result, Run
from benchmarks.quality.workloads import SGD, SITES, Workload
from p2pnode.cli.options import names
from p2pnode.config.genesis import Training
from p2pnode.errors import NonFinite
from p2pnode.testbed.experiments.grid import TrialSettings
from p2pnode.testbed.experiments.provenance import rule_for
from p2pnode.training.tasks.user_task import load_task

RECIPE, F = "consensus", 1

ABSENT = "silent"
"""The fifth site sends nothing. The rule keeps f = 1."""

SEEDS = 31, 32, 33
"""The measured seeds have chosen none of our settings."""


@dataclass(frozen=True, slots=True)
class Setting:
    """Five unbalanced sites, split by Dirichlet(`alpha`), each compute so many `gradients`."""

    data_dir: Path | None
    task: str = f"{ROOT}/examples/non_iid.py:task"
    gradients: int = 6000
    alpha: float = 0.1

    def run(self, attack: str, seed: int) -> Run:
        """Returns the name under which a training is stored."""
        return Run(RECIPE, seed, attack, rule_for(RECIPE), self.gradients, LOCAL_STEPS)

    def work(self, seed: int) -> Workload:
        """Returns the task's model, split, batch size and learning rate. Only the order of the batches is another."""
        folder = {"data_dir": str(self.data_dir)} if self.data_dir else {}
        chosen = {"task": self.task, "recipe": RECIPE, "nodes": SITES, "byzantine": 0, "f": F, "balance": False}
        trial = TrialSettings.model_validate(chosen | folder | {"steps": self.gradients // LOCAL_STEPS}).trial()
        task, settings = load_task(self.task, self.data_dir), trial.training()
        assert settings.momentum == SGD.keywords["momentum"], "a batch of sites has no other momentum"
        parts = [task.part(member, SITES, seed, self.alpha) for member in range(SITES)]
        (train, test), model = _samples(self.task, self.data_dir), partial(task.model, seed)
        schedule = partial(_share_of_rate, settings, self.gradients)
        return Workload(
            model, train, test, parts, SGD, settings.lr, schedule, self.gradients, settings.local_batch, batched=True
        )

    def train(self, attack: str, seed: int) -> Result:
        """Returns the test accuracy and loss. A training that diverges has the accuracy 0, and NaN."""
        work, is_absent = self.work(seed), attack == ABSENT
        attacks, own = ((), {SITES - 1: Habits(misses=lambda _: True)}) if is_absent else (names(attack), {})
        try:
            model = attacked_model(work, seed, F, attacks, weighs=False, own=own)
        except NonFinite:
            return Result(0.0, loss=math.nan)
        return Result(round(work.score(model), 6), loss=round(work.test_loss(model), 4))


def with_flipped_labels(work: Workload) -> Workload:
    """Returns the workload with the first class for the last, and so on. The test labels stay."""
    inputs, labels = work.train
    return replace(work, train=(inputs, labels.max() - labels))


def _share_of_rate(settings: Training, gradients: int, done: float) -> float:
    """Returns the factor of the node's own schedule. No task that is measured here has a schedule by rounds."""
    return settings.step_size_at(round(done * gradients), 1, gradients) / settings.step_size


@cache
def _samples(name: str, data_dir: Path | None) -> list[Samples]:
    task = load_task(name, data_dir)
    return [cast(Samples, samples.take(torch.arange(len(samples)))) for samples in (task.train, task.test)]
