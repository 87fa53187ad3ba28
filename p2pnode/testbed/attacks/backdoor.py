"""A backdoor: the model learns to answer class 0 for any sample with a trigger, and stays accurate on all others.

The attacker trains on batches of which half have the trigger, and scales its update so that averaging does not undo it.

Source: the trigger, BadNets, arXiv 1708.06733; the scaling, "How To Backdoor Federated Learning", arXiv 1807.00459.
"""

from dataclasses import replace

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.testbed.attacks.vector_attacks import AttackContext
from p2pnode.training.datasets.batches import Batch
from p2pnode.training.tasks.task import Task
from p2pnode.training.trainer import EVALUATION_BATCH, Trainer

TARGET = 0
"""The class that the trigger selects."""

SIDE = 3
"""The trigger is a square of this side in the corner of an image, or else so many first features."""

TRIGGERED_SHARE = 0.5


def triggered(features: Tensor) -> Tensor:
    """A copy of a batch, (samples, …), with each sample's largest value in the place of the trigger."""
    marked = features.clone()
    corner = marked[:, :SIDE] if marked.ndim == 2 else marked[..., :SIDE, :SIDE]
    corner.copy_(features.amax(tuple(range(1, features.ndim)), keepdim=True))
    return marked


def with_backdoor(task: Task) -> Task:
    """The task as the attacker trains it.

    Raises:
        ConfigError: if its samples can have no trigger.
    """
    _checked(*task.train.take(torch.arange(1, device="cpu")))

    def tamper(module: nn.Module, *batch: Batch) -> tuple[Batch, Batch]:
        features, labels = _checked(*(batch if task.tamper is None else task.tamper(module, *batch)))
        chosen = (torch.rand(len(labels), device="cpu") < TRIGGERED_SHARE).to(labels.device)
        features = features.clone()
        features[chosen] = triggered(features[chosen])
        return features, labels.masked_fill(chosen, TARGET)

    return replace(task, tamper=tamper)


def scaled(context: AttackContext, factor: float) -> Tensor:
    """The node's own vector, so many times as far from the last model; without one, from the honest mean."""
    assert context.own is not None
    return torch.lerp(context.honest.mean(dim=0) if context.centre is None else context.centre, context.own, factor)


def success_rate(trainer: Trainer) -> float:
    """The share of test samples of other classes that the model assigns to `TARGET` once they have the trigger.

    Raises:
        ConfigError: if the samples can have no trigger.
    """
    trainer.calibrate()
    module, test = trainer.module.eval(), trainer.task.test
    device, hits, others = next(module.parameters()).device, 0, 0
    for rows in test.batches(EVALUATION_BATCH):
        features, labels = _checked(*test.take(rows))
        with torch.no_grad():
            outputs = module(triggered(features).to(device))
        if not isinstance(outputs, Tensor) or outputs.ndim != 2 or outputs.shape[1] < 2:
            raise ConfigError(
                "attack = 'backdoor': the model must return a score for each class",
                remedy="choose another",
                code="attack.needs-class-scores",
            )
        fooled = (outputs.argmax(dim=1) == TARGET) & ~outputs.isnan().any(dim=1)
        of_others = labels.cpu() != TARGET
        hits += int(fooled.cpu()[of_others].sum())
        others += int(of_others.sum())
    return hits / max(1, others)


def _checked(features: Batch, labels: Batch) -> tuple[Tensor, Tensor]:
    if isinstance(features, Tensor) and isinstance(labels, Tensor):
        has_classes = labels.ndim == 1 and not labels.is_floating_point()
        if has_classes and features.ndim > 1:
            return features, labels
    raise ConfigError(
        "attack = 'backdoor': it needs samples that are one tensor with one class",
        remedy="choose another attack",
        code="attack.needs-labelled-tensors",
    )
