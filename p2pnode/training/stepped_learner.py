"""Adapts any `Learner`, such as a user's own loop, to the asynchronous recipes that exchange models."""

import torch
from torch import Tensor

from p2pnode.training.learner import Learner
from p2pnode.training.trainer import WEIGHT_MAX


class SteppedLearner:
    """Gives a `Learner` those methods of `Trainer` that `LocalStep` calls.

    `LocalStep` reads the last adopted model while the learner already trains on, so this class keeps a copy of it.

    Args:
        average_samples: The members' average number of samples, from the genesis. The learner's update is weighted by
            its own number relative to this one. With None, all members have the same weight.
    """

    cuts: tuple[int, ...] = ()

    def __init__(self, learner: Learner, average_samples: float | None) -> None:
        self._learner = learner
        self.module, self.exchanged = learner.module, learner.exchanged
        self._model = learner.vector
        self._moved = False
        samples = learner.samples
        self._weight = 1.0 if average_samples is None or samples is None else min(WEIGHT_MAX, samples / average_samples)

    @property
    def vector(self) -> Tensor:
        """Returns a copy of the last adopted model."""
        return self._model.clone()

    def step(self, t: int) -> Tensor:
        """Takes the local steps of step t, and returns the last adopted model plus their weighted update."""
        self.abandon_step()
        update, self._moved = torch.zeros_like(self._model), True
        self._learner.add_update(t, self._model, update)
        return update.mul_(self._weight).add_(self._model)

    def abandon_step(self) -> None:
        """Puts the learner back at the last adopted model, if it has trained since."""
        if self._moved:
            self.adopt(self._model)

    def adopt(self, vector: Tensor) -> None:
        """Makes `vector` the model from which the next step starts."""
        self._learner.adopt(vector)
        self._model.copy_(vector)
        self._moved = False

    def state(self, *, copied: bool = True) -> dict[str, Tensor]:
        """Returns the tensors of a checkpoint, on the CPU. Unless they are `copied`, later training may change them."""
        live = {"model": self._model, **self._learner.local_state()}
        return {name: tensor.to("cpu", copy=copied) for name, tensor in live.items()}

    def restore(self, state: dict[str, Tensor]) -> None:
        """Continues from a checkpoint that `state` returned."""
        self._learner.restore(state)
        self._model.copy_(state["model"])
