"""Defines what a local optimizer does, and implements the built-in one: the papers' SGD with Polyak momentum.

The module `own_optimiser` has the other implementation, which wraps a user's optimizer.

The SGD follows MoNNA (arXiv 2209.10931). It updates m ← βm + (1−β)g, from m = 0 and without bias correction, and then
moves the model to θ − γ_t·m. Here γ_t is lr/(1−β), so that lr means the same as in `torch.optim.SGD`. MoNNA's released
code also adds λ‖θ‖2 to the loss, but without a gradient, so that term is left out.
"""

import math
from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.training.devices import CPU, is_gpu
from p2pnode.training.parameters.flat_model import require_like

type MakeOptimiser = Callable[[nn.Module], Any]
"""Such a function takes a module, and returns a `torch.optim.Optimizer` of its parameters, possibly with schedules.

`schedules.parse` describes the forms that the result may have.
"""

_NEGLIGIBLE, _FADING_MAX = 2.0**-80, 2.0**-20
"""A momentum below the first number is set to zero, each time that it may have faded by the second.

So it never fades to a subnormal number, below 2⁻¹²⁶, on which many CPUs are slow.
"""


class LocalOptimiser(Protocol):
    """A local optimizer applies a node's gradients to its model, and can undo the changes to its own state.

    Its state, such as the momentum, advances with each local step. That state is provisional until the network's step
    ends: `adopt` then commits it, while `reset` discards it.
    """

    def step(self, vector: Tensor, gradient: Tensor, number: int) -> None:
        """Takes one optimizer step, which moves the model's parameters in place by a gradient.

        Args:
            vector: the model's parameters, a float32 tensor of shape (d,). They may become NaN or infinite.
            gradient: a float32 tensor of shape (d,). The optimizer may overwrite its memory.
            number: the number of the local step, counted from 0 over the whole run.
        """

    def reset(self) -> None:
        """Rolls the optimizer's state back to the one that the last call of `adopt` committed."""

    def adopt(self) -> None:
        """Commits the optimizer's present state, so that `reset` returns to it and `state` reports it."""

    def forget(self) -> None:
        """Commits the state of an optimizer that has seen no gradient. A schedule keeps its position.

        The present state must be the committed one.
        """

    def spare_gradient(self) -> None:
        """Prepares the optimizer for a new backward pass, which will overwrite the model's gradient buffer.

        An optimizer that keeps its state in this buffer must move the state elsewhere. It should also save its
        committed state now, before the pass is queued, so that the copy does not wait for a GPU to finish that pass.
        """

    def state(self) -> dict[str, Tensor]:
        """Returns the optimizer's state as the last `adopt` committed it, as named tensors for a checkpoint.

        The tensors may share the optimizer's memory, so they are valid only until its next call.
        """

    def restore(self, state: dict[str, Tensor]) -> None:
        """Loads an optimizer state that `state` returned earlier, for example from a checkpoint.

        The state of another optimizer, or of other settings, is ignored. This optimizer then starts afresh.

        Raises:
            ShapeMismatch: if the state belongs to another model. Nothing changes in that case.
        """


class PolyakMomentum:
    """This is the built-in local optimizer: SGD with Polyak momentum m, which is a moving average of the gradients.

    Several local steps need two copies of m: the committed one, and the one that advances. A GPU holds only the second,
    and the first waits on the CPU.

    Args:
        schedule: the network's training settings, which give the momentum factor β and the step sizes.
        recipe: the network's recipe, which gives the number of local steps.
        gradient: the model's own gradient buffer. The next momentum overwrites it, which saves the memory of one
            vector.
    """

    def __init__(self, schedule: Training, recipe: Recipe, gradient: Tensor) -> None:
        self._schedule = schedule
        self._local_steps = recipe.local_steps
        self._gradients = recipe.gradient_steps(schedule.steps) * recipe.local_steps if schedule.lr_cooldown else 0
        self._gradient = gradient
        self._adopted = self._momentum = torch.zeros_like(gradient)
        fading = -math.log(schedule.momentum) if schedule.momentum else 0.0
        self._rounds_every = max(1, int(-math.log(_FADING_MAX) / fading)) if fading else 0
        self._spares_device = is_gpu(gradient.device) and recipe.local_steps > 1

    def step(self, vector: Tensor, gradient: Tensor, number: int) -> None:
        self.descend(vector, self.advance(gradient, number), number, out=vector)

    def advance(self, gradient: Tensor, number: int = 1, *, overwrite: bool = False) -> Tensor:
        """Updates the momentum m to βm + (1−β)·gradient in a local step, and returns it until the next call."""
        out = gradient if overwrite or gradient is self._gradient else None
        # An uncommitted momentum is updated in place, so `spare_gradient` has nothing to copy in later local steps.
        if self._momentum is not self._adopted:
            out = self._momentum
        self._momentum = torch.lerp(self._momentum, gradient, 1 - self._schedule.momentum, out=out)
        if self._rounds_every and number % self._rounds_every == 0:
            torch.hardshrink(self._momentum, _NEGLIGIBLE, out=self._momentum)
        return self._momentum

    def descend(self, vector: Tensor, direction: Tensor, number: int, out: Tensor | None = None) -> Tensor:
        """Returns the parameters `vector` minus `direction` times the step size of local step `number`.

        The result is written to `out` if that is given.
        """
        step_size = self._schedule.step_size_at(number, self._local_steps, self._gradients)
        return torch.sub(vector, direction, alpha=step_size, out=out)

    def reset(self) -> None:
        if self._adopted.device == self._momentum.device:
            self._momentum = self._adopted
        else:
            self._adopted = self._momentum.copy_(self._adopted)

    def adopt(self) -> None:
        if self._momentum is self._gradient:
            self._momentum = self._adopted.copy_(self._gradient)
        self._adopted = self._momentum

    def forget(self) -> None:
        self.restore({})

    def spare_gradient(self) -> None:
        if self._momentum is self._gradient:
            self._momentum = self._gradient.clone()
        elif self._spares_device and self._momentum is self._adopted:
            self._adopted = self._momentum.to(CPU)

    def state(self) -> dict[str, Tensor]:
        return {"momentum": self._adopted}

    def restore(self, state: dict[str, Tensor]) -> None:
        momentum = state["momentum"] if "momentum" in state else torch.zeros_like(self._adopted, device=CPU)
        require_like(momentum, self._adopted)
        self._adopted = self._momentum = momentum.to(self._gradient.device, copy=True)
