"""Decides whether a new network balances its task although nobody has asked for that; see `training.balance`.

The default must never refuse a task, or change what its owner meant to learn. So the task is tried, and is balanced
only if it is a plain classification that the node's own SGD trains. Built-in tasks are decided without torch.
"""

import sys
from contextlib import redirect_stdout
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


def balances_by_default(chosen: Choices, f: int, *, simulated: bool = False) -> bool:
    """Returns whether a new network of a task balances with these choices. This may load the task's data.

    Sites whose labels are alike gain nothing. Without `--alpha`, that holds for all that load the same data, as
    `simulated` ones do.
    """
    if chosen.balance is not None or not may_balance(chosen, f) or (simulated and chosen.alpha is None):
        return False
    if chosen.task in TASKS:
        return chosen.alpha is not None
    from p2pnode.training.tasks.user_task import load_task, without_data

    try:
        with user_code_errors(), redirect_stdout(sys.stderr):  # The command may print JSON.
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
    from p2pnode.training.balance import IGNORED, Balance, checked_classes
    from p2pnode.training.datasets.batches import call

    if task.train.weights is not None or (classes := checked_classes(task.train)) is None:
        return False
    features, labels = task.train.take(torch.arange(min(len(classes), _SAMPLES_TRIED), device="cpu"))
    balance = Balance(classes)
    with torch.no_grad(), balance.adjusting():  # It raises whatever training would.
        task.loss(outputs := call(task.model(seed=0), features), labels)
    if not isinstance(outputs, torch.Tensor) or outputs.dim() != 2:
        return False
    are_probabilities = ((outputs > 0) & (outputs < 1)).all()
    if are_probabilities or not _CLASSES_MIN <= (count := outputs.shape[1]) <= CLASSES_MAX:
        return False
    # An untrained model finds all classes equally likely, and then a smoothed or a focal loss may look plain. A loss
    # that skips another label than `IGNORED` fails on these, which matters since only other sites may have that label.
    random = torch.Generator(device="cpu").manual_seed(0)
    logits = torch.randn(count + 1, count, generator=random, device="cpu").log_softmax(1)
    labels = torch.tensor([*range(count), IGNORED], device="cpu")
    expected = functional.cross_entropy(balance.adjust(logits), labels)
    return torch.allclose(balance.adjusted(task.loss)(logits, labels), expected)
