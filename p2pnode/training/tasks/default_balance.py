"""Decides whether a new network balances its task although nobody has asked for that; see `training.balance`.

The default must never refuse a task, or change what its owner meant to learn. So the task is tried, and is balanced
only if it is a plain classification that the node's own SGD trains. Built-in tasks are decided without torch.
"""

from typing import TYPE_CHECKING

from p2pnode.config.settings.declaration import Choices
from p2pnode.config.settings.defaults import may_balance
from p2pnode.extensions.user_code import user_code_errors
from p2pnode.training.tasks.registry import TASKS

if TYPE_CHECKING:
    from p2pnode.training.tasks.task import Task

_CLASSES_MIN = 3
"""A model of two classes states a risk. A member that lies about its counts could multiply that of a rare event."""

_SAMPLES_TRIED = 32


def balances_by_default(chosen: Choices, f: int) -> bool:
    """Returns whether a new network of a task balances with these choices. This may load the task's data."""
    if chosen.balance is not None or not may_balance(chosen, f):
        return False
    if chosen.task in TASKS:
        return chosen.alpha is not None
    from p2pnode.training.tasks.user_task import load_task, without_data

    try:
        with user_code_errors():
            task = without_data(chosen.task, chosen.data_dir)
            are_alike = task.shared and chosen.alpha is None
            if are_alike or task.optimiser is not None or task.personal is not None:
                return False
            return _is_plain_classification(load_task(chosen.task, chosen.data_dir))
    except Exception:  # The user's code may raise anything, since its data may be on the members' machines only.
        return False


def _is_plain_classification(task: Task) -> bool:
    """Returns whether the data list one class for each sample, and the loss is their cross-entropy and nothing else."""
    import torch
    from torch.nn import functional

    from p2pnode.config.class_shares import CLASSES_MAX
    from p2pnode.training.balance import Balance, checked_classes
    from p2pnode.training.datasets.batches import call

    if task.train.weights is not None or (classes := checked_classes(task.train)) is None:
        return False
    random = torch.Generator().manual_seed(0)
    tried = torch.randperm(len(classes), generator=random)[:_SAMPLES_TRIED]
    features, labels = task.train.take(tried)
    with torch.no_grad():
        logits = call(task.model(seed=0), features)
    if not (isinstance(logits, torch.Tensor) and logits.dim() == 2 and _CLASSES_MIN <= logits.shape[1] <= CLASSES_MAX):
        return False
    # An untrained model finds all classes equally likely, and then a smoothed or a focal loss may look plain.
    logits = torch.randn(logits.shape, generator=random).log_softmax(1)
    balance = Balance(classes)
    expected = functional.cross_entropy(balance.adjust(logits), classes[tried])
    return torch.allclose(balance.adjusted(task.loss)(logits, labels), expected)
