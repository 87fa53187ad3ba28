"""The two ways to take a local step: the papers' SGD with Polyak momentum, and an optimiser of the user's own.

Source of the first: MoNNA (arXiv 2209.10931): m ← βm + (1−β)g from m = 0 without bias correction, then θ − γ_t·m. Here
γ_t is lr/(1−β), so that lr means what it means to `torch.optim.SGD`. MoNNA's released code adds λ‖θ‖2 to the loss
without a gradient, so it is left out.
"""

import copy
import io
from collections.abc import Callable
from typing import Any, Protocol, TypeAlias

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.errors import ConfigError
from p2pnode.training.flat_model import FlatModel, require_like, trainable_parameters

MakeOptimiser: TypeAlias = Callable[[nn.Module], Any]
"""Makes a `torch.optim.Optimizer` of the module's parameters, or a pair of one and its `lr_scheduler`."""


class LocalOptimiser(Protocol):
    """Takes a node's gradient steps. Its state advances with each, but counts only once the network's step ends."""

    def step(self, vector: Tensor, gradient: Tensor, number: int) -> Tensor:
        """The model after gradient step `number`, counted from 0 over the whole run: a new vector, maybe not finite.

        Args:
            vector: (d,) float32, the model before it; unchanged.
            gradient: (d,) float32. Its memory may be overwritten.
        """

    def reset(self) -> None:
        """Return to the state at the last `adopt`."""

    def adopt(self) -> None:
        """Keep the state after the last step."""

    def spare_gradient(self) -> None:
        """A new gradient begins: leave the memory of the model's gradient, which it overwrites."""

    def state(self) -> dict[str, Tensor]:
        """The state at the last `adopt`, by name. Valid until the next call."""

    def restore(self, state: dict[str, Tensor]) -> None:
        """Return to a `state()`. That of other settings or another optimiser is left out: this one starts afresh.

        Raises:
            ShapeMismatch: if it is another model's; nothing changes.
        """


class PolyakMomentum:
    """SGD with Polyak momentum m.

    Args:
        gradient: the model's live gradient. The next momentum takes its place, which saves the memory of a vector.
    """

    def __init__(self, schedule: Training, recipe: Recipe, gradient: Tensor) -> None:
        self._schedule = schedule
        self._local_steps = recipe.local_steps
        self._gradient = gradient
        self._adopted = self._momentum = torch.zeros_like(gradient)

    def step(self, vector: Tensor, gradient: Tensor, number: int) -> Tensor:
        return self.descend(vector, self.advance(gradient), number)

    def advance(self, gradient: Tensor) -> Tensor:
        """βm + (1−β)g, the new momentum. Valid until the next call."""
        out = gradient if gradient is self._gradient else None
        self._momentum = torch.lerp(self._momentum, gradient, 1 - self._schedule.momentum, out=out)
        return self._momentum

    def descend(self, vector: Tensor, direction: Tensor, number: int) -> Tensor:
        """θ − γ_t·direction."""
        schedule = self._schedule
        step_size = schedule.step_size
        if schedule.lr_decay_every:
            step_size /= 1 + number // self._local_steps // schedule.lr_decay_every
        return torch.sub(vector, direction, alpha=step_size)

    def reset(self) -> None:
        self._momentum = self._adopted

    def adopt(self) -> None:
        if self._momentum is self._gradient:
            self._momentum = self._adopted.copy_(self._gradient)
        self._adopted = self._momentum

    def spare_gradient(self) -> None:
        if self._momentum is self._gradient:
            self._momentum = self._gradient.clone()

    def state(self) -> dict[str, Tensor]:
        return {"momentum": self._adopted}

    def restore(self, state: dict[str, Tensor]) -> None:
        momentum = state.get("momentum", torch.zeros_like(self._adopted))
        require_like(momentum, self._adopted)
        self._adopted = self._momentum = momentum.to(self._gradient.device, copy=True)


class OwnOptimiser:
    """An optimiser of the user's own, with its schedule if it has one. It computes in float32 for all parameters.

    The schedule advances with each gradient step, and also past those that the node missed.

    Args:
        steps: the gradient steps of the whole run, ≥ 1.

    Raises:
        ConfigError: if it does not train exactly the model's parameters, or a restart could not repeat its steps.
    """

    def __init__(self, make: MakeOptimiser, model: FlatModel, steps: int) -> None:
        made = make(model.module) if callable(make) else make
        self._schedule: Any  # torch's schedules have no common class for `step` without arguments
        self._optimiser, self._schedule = made if isinstance(made, tuple) and len(made) == 2 else (made, None)
        if not callable(make) or not isinstance(self._optimiser, Optimizer):
            raise ConfigError(
                f"optimiser: a {type(made).__name__}, not a function that returns a torch.optim.Optimizer or a pair "
                "(optimiser, schedule). Remedy: write lambda module: torch.optim.AdamW(module.parameters(), lr=0.001)"
            )
        _require_all_parameters(self._optimiser, model.module)
        self._model = model
        self._parameters = list(trainable_parameters(model.module).values())
        self._used = set(self._parameters)
        self._watches: list[RemovableHandle] = []
        self._settings = f"{self._optimiser!r} {type(self._schedule).__name__}"
        self._fresh = self._adopted = self._state = self._current(0)
        self._try_out(steps)

    def step(self, vector: Tensor, gradient: Tensor, number: int) -> Tensor:
        stepped = vector.clone()
        with self._model.parameters_in(stepped, gradient):
            state = _copied(self._state)
            self._optimiser.load_state_dict(state["optimiser"])
            if self._schedule is not None:
                self._schedule.load_state_dict(state["schedule"])
                for _ in range(state["number"], number):
                    self._schedule.step()
            self._leave_out_unused()
            self._optimiser.step()
            self._state = self._current(number)
        return stepped

    def reset(self) -> None:
        self._state = self._adopted

    def adopt(self) -> None:
        self._adopted = self._state

    def spare_gradient(self) -> None:
        """Watch which parameters the next gradient needs."""
        self._end_watch()
        self._used = set()
        watch: Any = nn.Parameter.register_post_accumulate_grad_hook
        self._watches = [watch(parameter, self._used.add) for parameter in self._parameters]

    def _end_watch(self) -> None:
        for watch in self._watches:
            watch.remove()
        self._watches = []

    def _leave_out_unused(self) -> None:
        """Remove the gradients of parameters that took no part: optimisers skip these, but move them by a zero one."""
        self._end_watch()
        for parameter in self._parameters:
            if parameter not in self._used and parameter.grad is not None and not parameter.grad.any():
                parameter.grad = None

    def state(self) -> dict[str, Tensor]:
        file = io.BytesIO()
        torch.save({"settings": self._settings, "state": self._adopted}, file)
        return {"optimiser": torch.frombuffer(file.getbuffer(), dtype=torch.uint8)}

    def restore(self, state: dict[str, Tensor]) -> None:
        self._adopted = self._state = self._fresh
        if "optimiser" in state:
            saved = torch.load(io.BytesIO(state["optimiser"].numpy().tobytes()), "cpu", weights_only=True)
            if saved["settings"] == self._settings:
                self._adopted = self._state = saved["state"]

    def _current(self, number: int) -> dict[str, Any]:
        """The live state after this gradient step. The next one works on a copy, so that a step can be repeated."""
        schedule = None if self._schedule is None else self._schedule.state_dict()
        return {"number": number, "optimiser": self._optimiser.state_dict(), "schedule": schedule}

    def _try_out(self, steps: int) -> None:
        """Take two steps, repeat the second as a restarted node would, and take the last one of the run."""
        vector, gradient = self._model.vector, torch.ones_like(self._model.vector)
        name = type(self._optimiser).__name__
        try:
            self.step(vector, gradient, 0)
            self.adopt()
            stepped = self.step(vector, gradient, 1)
            self.restore(self.state())
            repeated = self.step(vector, gradient, 1)
            self.step(vector, gradient, steps - 1)
        except Exception as error:  # whatever the optimiser raises
            why = str(error).partition("\n")[0]
            raise ConfigError(
                f"optimiser: {name} cannot take {steps} gradient steps here, or its state cannot be saved ({why}). "
                "Remedy: choose an optimiser and a schedule that last for the run, whose step() needs no argument, and "
                "whose state_dict() holds plain values"
            ) from error
        if not torch.equal(stepped, repeated):
            raise ConfigError(
                f"optimiser: {name} draws random numbers, or its state_dict() lacks a part of its state, so a "
                "restarted node would step elsewhere. Remedy: choose another, or complete its state_dict()"
            )
        self._adopted = self._state = self._fresh


def _copied(state: Any) -> Any:  # noqa: ANN401  as optimisers have it
    """A deep copy. `copy.deepcopy` takes ten times as long for tensors."""
    if isinstance(state, Tensor):
        return state.clone()
    return {key: _copied(value) for key, value in state.items()} if type(state) is dict else copy.deepcopy(state)


def _require_all_parameters(optimiser: Optimizer, module: nn.Module) -> None:
    """Check that an optimiser holds the module's trainable parameters and no other module's."""
    held = {id(parameter) for group in optimiser.param_groups for parameter in group["params"]}
    if held - {id(parameter) for parameter in module.parameters()}:
        raise ConfigError(
            "optimiser: it holds parameters that are not the module's. Remedy: take them from the module that your "
            "function is given"
        )
    left_out = [name for name, parameter in trainable_parameters(module).items() if id(parameter) not in held]
    if left_out:
        raise ConfigError(
            f"optimiser: it leaves out {len(left_out)} trainable parameters, such as {left_out[0]}. Remedy: give it "
            "these too, or freeze them by requires_grad_(False), so that nodes do not exchange them"
        )
