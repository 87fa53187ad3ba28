"""Lets any `Learner` serve the asynchronous recipes that exchange models."""

import torch
from torch import Tensor

from p2pnode.training.learner import Learner
from p2pnode.training.trainer import WEIGHT_MAX


class SteppedLearner:
    """The methods of `Trainer` that these recipes call. They read θ while the learner moves on, so this keeps a copy.

    Args:
        average_samples: as in the genesis.
    """

    cuts: tuple[int, ...] = ()

    def __init__(self, learner: Learner, average_samples: float | None) -> None:
        self._learner = learner
        self._model = learner.vector
        self._moved = False
        samples = learner.samples
        self._weight = 1.0 if average_samples is None or samples is None else min(WEIGHT_MAX, samples / average_samples)

    @property
    def vector(self) -> Tensor:
        return self._model.clone()

    def step(self, t: int) -> Tensor:
        self.abandon_step()
        update, self._moved = torch.zeros_like(self._model), True
        self._learner.add_update(t, self._model, update)
        return update.mul_(self._weight).add_(self._model)

    def abandon_step(self) -> None:
        if self._moved:
            self.adopt(self._model)

    def adopt(self, vector: Tensor) -> None:
        self._learner.adopt(vector)
        self._model.copy_(vector)
        self._moved = False

    def state(self, *, copied: bool = True) -> dict[str, Tensor]:
        live = {"model": self._model, **self._learner.local_state()}
        return {name: tensor.to("cpu", copy=copied) for name, tensor in live.items()}

    def restore(self, state: dict[str, Tensor]) -> None:
        self._learner.restore(state)
        self._model.copy_(state["model"])
