"""Attacks that know of `balance`: the node trains on false labels, and sends the longest update that passes the rule.

Balancing brings honest updates closer together, and so shortens what passes. These attacks spend that length where the
model is least sure: each false label is the model's best wrong answer. The node draws from all samples that it can
read, which in a testnet are those of all nodes, and does not balance its own loss.
"""

from dataclasses import replace

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.training.datasets.batches import Batch
from p2pnode.training.tasks.task import Task


def with_false_labels(task: Task, name: str, erased: float | None = None) -> Task:
    """The task as the attacker trains it.

    Args:
        name: the attack's, for errors.
        erased: the only class whose samples it trains on; None for all.

    Raises:
        ConfigError: if the samples are not one tensor with one class, or none has the erased class.
    """
    features, labels = task.train.take(torch.arange(1, device="cpu"))
    if (
        not isinstance(features, Tensor)
        or not isinstance(labels, Tensor)
        or labels.shape != (1,)
        or labels.is_floating_point()
    ):
        raise ConfigError(
            f"attack = {name!r}: it needs samples that are one tensor with one class",
            remedy="choose another attack",
            code="attack.needs-labelled-tensors",
        )
    rows = torch.arange(len(task.train), device="cpu")
    rows = rows if erased is None else rows[task.train.labels.cpu() == erased]
    if not len(rows):
        raise ConfigError(
            f"attack = {name!r}: the node has no sample of class {erased:g}",
            remedy="name another class",
            code="attack.class-not-present",
        )

    def tamper(module: nn.Module, _features: Batch, own: Batch) -> tuple[Batch, Batch]:
        drawn = rows[torch.randint(len(rows), own.shape, device="cpu")]
        features, labels = (part.to(own.device) for part in task.train.take(drawn))
        with torch.no_grad():
            scores = module(features).view(len(labels), -1)
        wrong = 1 - labels if scores.shape[1] == 1 else scores.scatter(1, labels[:, None], -torch.inf).argmax(1)
        return features, wrong

    return replace(task, tamper=tamper, may_balance=False)
