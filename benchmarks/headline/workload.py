"""The README's task as a workload, whose sites train as one batch in a single process."""

from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import cast

import torch

from benchmarks.quality.data import Samples
from benchmarks.quality.workloads import SGD, Workload
from p2pnode.config.genesis import Training
from p2pnode.testbed.simulation.trial import Trial
from p2pnode.training.tasks.user_task import load_task


def workload_of(trial: Trial, gradients: int) -> Workload:
    """Returns a trial's model, split, batch size and learning rate. Only the order of the batches is another one."""
    task, settings, seed = load_task(trial.task, trial.data_dir), trial.training(), trial.seed
    assert settings.momentum == SGD.keywords["momentum"], "a batch of sites has no other momentum"
    parts = [task.part(member, trial.nodes, seed, trial.alpha) for member in range(trial.nodes)]
    train, test = _samples(trial.task, trial.data_dir)
    model = partial(task.model, seed)
    schedule = partial(_share_of_rate, settings, gradients)
    return Workload(
        model, train, test, parts, SGD, settings.lr, schedule, gradients, settings.local_batch, batched=True
    )


def with_flipped_labels(work: Workload) -> Workload:
    """Returns the workload with the first class for the last, and so on. The test labels stay."""
    inputs, labels = work.train
    return replace(work, train=(inputs, labels.max() - labels))


def _share_of_rate(settings: Training, gradients: int, done: float) -> float:
    """Returns the factor of the node's own schedule. No network of the headline has a schedule by rounds."""
    return settings.step_size_at(round(done * gradients), 1, gradients) / settings.step_size


@cache
def _samples(name: str, data_dir: Path | None) -> list[Samples]:
    task = load_task(name, data_dir)
    return [cast(Samples, samples.take(torch.arange(len(samples)))) for samples in (task.train, task.test)]
