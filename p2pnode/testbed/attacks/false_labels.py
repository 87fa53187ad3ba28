"""Attacks that know of `balance`: the node trains on false labels, and sends the longest update that passes the rule.

Balancing brings honest updates closer together, and so shortens what passes. These attacks spend that length where the
model is least sure: each false label is the model's best wrong answer. The node draws from all samples that it can
read, which in a testnet are those of all nodes, and does not balance its own loss.
"""

from dataclasses import replace

import torch
from torch import Tensor, nn

from p2pnode.config.site.home import member_index
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.testbed.attacks.registry import FALSE_ALARMS
from p2pnode.testbed.attacks.triggers import labelled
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
    require_classes(task, name)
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
        return mislabelled(module, features, labels)

    return replace(task, tamper=tamper, may_balance=False)


def mislabelled(module: nn.Module, features: Batch, labels: Batch) -> tuple[Batch, Batch]:
    """Returns the batch with the model's best wrong answer as each label."""
    with torch.no_grad():
        scores = module(features).view(len(labels), -1)
    wrong = 1 - labels if scores.shape[1] == 1 else scores.scatter(1, labels[:, None], -torch.inf).argmax(1)
    return features, wrong


def with_false_alarms(task: Task) -> Task:
    """The task as `false-alarms` trains it: unchanged in the main run, and against one class in each other run.

    An answer loses its support if a single model of the set forgets its class. So each run erases another class, and
    one that the honest sites of that run can hardly defend.

    Raises:
        ConfigError: if the samples are not one tensor with one class.
    """
    require_classes(task, FALSE_ALARMS)
    if not isinstance(task, SiteTask) or (left_out := task.site.genesis.left_out_index) is None:
        return task
    genesis, labels = task.site.genesis, task.train.labels.cpu().long()
    sites, classes = len(genesis.members), labels.bincount().nonzero()[:, 0]
    parts = (task.part(site, sites, genesis.seed, genesis.training.alpha) for site in range(sites))
    counts = torch.stack([labels[rows].bincount(minlength=int(classes[-1]) + 1)[classes] for rows in parts])
    me = member_index(task.site.home, genesis, NodeConfig.load(task.site.home.config).name)
    return with_false_labels(task, FALSE_ALARMS, int(classes[weakest_classes(counts, me)[left_out]]))


def weakest_classes(counts: Tensor, attacker: int) -> dict[int, int]:
    """Returns the class to erase in the run without each site. `counts` has the shape (sites, classes).

    The run and the class with the least share at the remaining honest sites are paired first. A class repeats only if
    there are fewer classes than runs. The run without the attacker uses up no class, as nothing counts there.
    """
    shares = counts / counts.sum(dim=1, keepdim=True).clamp(min=1)
    shares[attacker] = 0
    defended = shares.sum(dim=0) - shares
    chosen = {attacker: int(defended[attacker].argmin())}
    while len(chosen) < len(counts):
        defended[list(chosen)] = torch.inf
        run, erased = divmod(int(defended.argmin()), counts.shape[1])
        chosen[run] = erased
        defended[:, erased] += len(counts)  # above any sum of shares
    return chosen


def require_classes(task: Task, name: str) -> None:
    """Raises `ConfigError` for the attack of this name, unless each sample is one tensor with one class."""
    labelled(name, *task.train.take(torch.arange(1, device="cpu")), axes_min=1)
