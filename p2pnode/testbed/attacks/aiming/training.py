"""How an attacker trains for the direction `trained` of `aimed`: with its own optimizer, and on samples of its choice.

A rule limits the length of an update. Adam spreads that length over all weights, while SGD spends it on the few to
which the loss is most sensitive. Climbing goes further: a descent comes to rest in the sharp directions of the loss,
but an ascent grows fastest in them.
"""

from dataclasses import replace

import torch
from torch import Tensor

from p2pnode.errors import ConfigError
from p2pnode.testbed.attacks.aiming.aims import CLIMB, MISLABEL, OPPONENTS_ROWS, OWN_ROWS, RATES, Aim
from p2pnode.testbed.attacks.false_labels import mislabelled, require_classes
from p2pnode.testbed.attacks.vector_attacks import unit
from p2pnode.training.tasks.task import Task

_MOMENTUM, _SQUARES_DECAY, _EPSILON = 0.9, 0.999, 1e-8


class AttackerOptimizer:
    """Takes the steps of torch's SGD or Adam on a flat model. Its moments last from round to round.

    It scales each gradient to the length 1. So an ascent stays finite, and the unit of the loss does not matter. It is
    no `torch.optim.Optimizer`, because `attach` follows all of those in a script's process.
    """

    def __init__(self, aim: Aim) -> None:
        self._is_adam = aim.optimizer == "adam"
        self._rate = aim.rate * RATES[aim.optimizer] * (1 if aim.goal == CLIMB else -1)
        self._momentum = self._squares = torch.zeros((), device="cpu")
        self._steps = 0

    def step(self, vector: Tensor, gradient: Tensor) -> None:
        """Moves the model in place. A gradient that is not finite counts as zero."""
        gradient = unit(gradient).nan_to_num()
        direction = self._momentum = gradient + _MOMENTUM * self._momentum
        self._steps += 1
        if self._is_adam:
            self._squares = gradient.square() + _SQUARES_DECAY * self._squares
            size = self._mean(self._squares, _SQUARES_DECAY).sqrt()
            direction = self._mean(self._momentum, _MOMENTUM) / (size + _EPSILON)
        vector.add_(direction, alpha=self._rate)

    def _mean(self, total: Tensor, decay: float) -> Tensor:
        return total * ((1 - decay) / (1 - decay**self._steps))


def rows_among(everyones: Tensor, aim: Aim) -> Tensor:
    """Returns those of these rows that the attacker knows: all, or as many as the aim says. Colluders get the same."""
    if isinstance(aim.rows, str):
        return everyones
    order = torch.randperm(len(everyones), generator=torch.Generator().manual_seed(0), device="cpu")
    return everyones[order[: aim.rows]]


def trained_by(task: Task, aim: Aim) -> Task:
    """Returns the task as one attacker with this aim trains it.

    Raises:
        ConfigError: if the attacker cannot read the other sites' samples, or needs classes that the task lacks.
    """
    if aim.rows == OPPONENTS_ROWS:
        raise ConfigError(
            f"attack = '{aim}': a node does not know which samples another site has",
            remedy="choose rows=all, or run this attack in the benchmark quality-under-attack",
            code="attack.needs-shared-data",
        )
    if aim.rows != OWN_ROWS:
        if not task.shared:
            raise ConfigError(
                f"attack = '{aim}': each site has its own data, so the attacker cannot read those of the others",
                remedy="leave out rows, and add the samples that the attacker knows to its own data",
                code="attack.needs-shared-data",
            )
        task = replace(task, draws_from=rows_among(torch.arange(len(task.train), device="cpu"), aim))
    if aim.goal == MISLABEL:
        require_classes(task, str(aim))
        task = replace(task, tamper=mislabelled)
    return replace(task, steer=AttackerOptimizer(aim).step, optimiser=None, may_balance=False)
