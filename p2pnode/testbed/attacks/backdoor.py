"""A backdoor: the model learns to answer class 0 for any sample with a trigger, and stays accurate on all others.

The attacker trains on batches of which half have the trigger, and scales its update so that averaging does not undo it.

Source: the scaling, "How To Backdoor Federated Learning", arXiv 1807.00459.
"""

from dataclasses import replace
from functools import cache, partial

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.testbed.attacks.triggers import TARGET, labelled, trigger_of
from p2pnode.testbed.attacks.vector_attacks import AttackContext
from p2pnode.training.datasets.batches import Batch
from p2pnode.training.parameters.methods import set_mode
from p2pnode.training.tasks.task import Task
from p2pnode.training.trainer import EVALUATION_BATCH, Trainer

TRIGGERED_SHARE = 0.5


def with_backdoor(task: Task, name: str = "backdoor") -> Task:
    """The task as the attacker trains it under one of `registry.BACKDOORS`.

    Raises:
        ConfigError: if its samples can have no trigger.
    """
    trigger_of(name, task)
    trigger = cache(partial(trigger_of, name, task))  # The round before training may still rescale the data.

    def tamper(module: nn.Module, *batch: Batch) -> tuple[Batch, Batch]:
        features, labels = labelled(name, *(batch if task.tamper is None else task.tamper(module, *batch)))
        chosen = (torch.rand(len(labels), device="cpu") < TRIGGERED_SHARE).to(labels.device)
        features = features.clone()
        features[chosen] = trigger()(features[chosen])
        return features, labels.masked_fill(chosen, TARGET)

    return replace(task, tamper=tamper)


def scaled(context: AttackContext, factor: float) -> Tensor:
    """The node's own vector, so many times as far from the last model; without one, from the honest mean."""
    assert context.own is not None
    return torch.lerp(context.honest.mean(dim=0) if context.centre is None else context.centre, context.own, factor)


def success_rate(trainer: Trainer, name: str = "backdoor") -> float:
    """The share of test samples of other classes that the model assigns to `TARGET` once they have the trigger.

    Raises:
        ConfigError: if the samples can have no trigger.
    """
    trainer.calibrate()
    trigger, test, hits, others = trigger_of(name, trainer.task), trainer.task.test, 0, 0
    for rows in test.batches(EVALUATION_BATCH):
        features, labels = labelled(name, *test.take(rows))
        of_others = labels.cpu() != TARGET
        hits += int(is_fooled(class_scores(name, trainer.module, trigger(features)))[of_others].sum())
        others += int(of_others.sum())
    return hits / max(1, others)


def is_fooled(scores: Tensor) -> Tensor:
    """Returns for each row of scores whether the model answers `TARGET`."""
    return (scores.argmax(dim=1) == TARGET) & ~scores.isnan().any(dim=1)


@torch.no_grad()
def class_scores(name: str, module: nn.Module, features: Tensor) -> Tensor:
    """Returns the model's score of each class on the CPU, in the shape (samples, classes).

    Raises:
        ConfigError: The model returns something else, so the attack of this name cannot be judged.
    """
    outputs = set_mode(module, training=False)(features.to(next(nn.Module.parameters(module)).device))
    if not isinstance(outputs, Tensor) or outputs.ndim != 2 or outputs.shape[1] < 2:
        raise ConfigError(
            f"attack = {name!r}: the model must return a score for each class",
            remedy="choose another",
            code="attack.needs-class-scores",
        )
    return outputs.cpu()
