"""Attacks on training data: the node trains on them, and otherwise follows the protocol."""

from collections.abc import Collection
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor, nn

from p2pnode.sitedata.site_task import SiteTask
from p2pnode.testbed.attacks.aiming.training import trained_by
from p2pnode.testbed.attacks.ascent import on_all_samples
from p2pnode.testbed.attacks.backdoor import with_backdoor
from p2pnode.testbed.attacks.false_labels import with_false_alarms, with_false_labels
from p2pnode.testbed.attacks.false_statistics import lying
from p2pnode.testbed.attacks.gradient_inversion import Poisoner
from p2pnode.testbed.attacks.registry import (
    ASCENT,
    FALSE_ALARMS,
    ON_FALSE_LABELS,
    ON_THE_PROTOCOL,
    POISONS,
    backdoor_among,
    parse,
    training_among,
)
from p2pnode.training.evaluation.scoring import BatchLoss
from p2pnode.training.tasks.task import Task


def attackers_task(task: Task, attacks: Collection[str]) -> Task:
    """The task as a Byzantine node trains it: poisoned, and without the noise of a private network.

    A node whose attacks leave its updates honest keeps the noise. Without it, that node would help the others.
    """
    task = poisoned(task, attacks)
    keeps_updates = all(parse(attack).name in ON_THE_PROTOCOL for attack in attacks)
    return task if keeps_updates else replace(task, adds_noise=False)


def poisoned(task: Task, attacks: Collection[str]) -> Task:
    """The task under those of the attacks that change labels, batches, statistics or the optimizer."""
    if (aim := training_among(attacks)) is not None:
        task = trained_by(task, aim)
    for attack in map(parse, attacks):
        if attack.name == "label-flip":
            task = flipped(task)
        if attack.name == ASCENT:
            task = on_all_samples(task, with_sgd=attack.parameter == "sgd")
        if attack.name == FALSE_ALARMS:
            task = with_false_alarms(task)
        elif attack.name in ON_FALSE_LABELS:
            task = with_false_labels(task, attack.name, None if attack.parameter is None else float(attack.parameter))
        if attack.name in POISONS:
            task = replace(task, tamper=Poisoner(float(attack.parameter or 0), POISONS[attack.name], task.train))
        if attack.name == "false-statistics":
            task = lying(task, float(attack.parameter or 0))
    return task if (backdoor := backdoor_among(attacks)) is None else with_backdoor(task, backdoor)


def flipped(task: Task) -> Task:
    """The task with each training label y of C classes replaced by C−1−y. Test labels stay.

    In a table of times or counts, the row with the worst outcome of a batch gets the best one, and so on.

    Source: label flipping, as in the published experiments of MoNNA, arXiv 2209.10931.
    """
    schema = task.site.genesis.training.data if isinstance(task, SiteTask) else None
    if schema is not None and schema.loss is not None:
        return replace(task, tamper=partial(_swap_outcomes, task.loss))
    last = int(task.train.labels.max())
    return replace(task, train=task.train.relabelled(lambda labels: last - labels))


def _swap_outcomes(loss: BatchLoss, _module: nn.Module, features: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    """Ranks the outcomes by their residuals under a model that treats all rows alike."""
    alike = labels.new_zeros((len(labels), 1), requires_grad=True)
    (residuals,) = torch.autograd.grad(loss(alike, labels), alike)
    order = residuals[:, 0].argsort(stable=True)
    return features[order], labels[order.flip(0)]
