"""The two ways to take a local step: the papers' SGD with Polyak momentum, and an optimiser of the user's own.

Source of the first: MoNNA (arXiv 2209.10931): m ← βm + (1−β)g from m = 0 without bias correction, then θ − γ_t·m. Here
γ_t is lr/(1−β), so that lr means what it means to `torch.optim.SGD`. MoNNA's released code adds λ‖θ‖2 to the loss
without a gradient, so it is left out.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Protocol, TypeAlias

import blake3
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.errors import ConfigError
from p2pnode.training import notices
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.optimizers import schedules
from p2pnode.training.optimizers.rollback import SavedState, State, pack, unpack
from p2pnode.training.parameters.flat_model import FlatModel, require_like, trainable_parameters

MakeOptimiser: TypeAlias = Callable[[nn.Module], Any]
"""Makes a `torch.optim.Optimizer` of the module's parameters, maybe with schedules; see `schedules.parse`."""


class LocalOptimiser(Protocol):
    """Takes a node's gradient steps. Its state advances with each, but counts only once the network's step ends."""

    def step(self, vector: Tensor, gradient: Tensor, number: int) -> None:
        """Take gradient step `number`, counted from 0 over the whole run.

        Args:
            vector: (d,) float32, the model. It moves in place, maybe to numbers that are not finite.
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
        self._gradients = recipe.gradient_steps(schedule.steps) * recipe.local_steps if schedule.lr_cooldown else 0
        self._gradient = gradient
        self._adopted = self._momentum = torch.zeros_like(gradient)

    def step(self, vector: Tensor, gradient: Tensor, number: int) -> None:
        self.descend(vector, self.advance(gradient), number, out=vector)

    def advance(self, gradient: Tensor) -> Tensor:
        """βm + (1−β)g, the new momentum. Valid until the next call."""
        out = gradient if gradient is self._gradient else None
        if self._momentum is not self._adopted:  # in later local steps, `spare_gradient` then has nothing to copy
            out = self._momentum
        self._momentum = torch.lerp(self._momentum, gradient, 1 - self._schedule.momentum, out=out)
        return self._momentum

    def descend(self, vector: Tensor, direction: Tensor, number: int, out: Tensor | None = None) -> Tensor:
        """θ − γ_t·direction."""
        step_size = self._schedule.step_size_at(number, self._local_steps, self._gradients)
        return torch.sub(vector, direction, alpha=step_size, out=out)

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

    Schedules also advance past the steps that the node missed. Between the network's steps the user's own objects hold
    the state, so a change of the lr takes effect. During a step there is one saved copy, which `reset` returns to.

    Args:
        steps: the gradient steps of the whole run, ≥ 1.
        epoch: those of an epoch, ≥ 1.
        evaluate: tests the live model, for schedules that need results.
        folder: takes a large saved state; see `SavedState`.
        private: whether it must stay secret which parameters a gradient needed.
        warn: receives what the user would not expect.

    Raises:
        ConfigError: if it does not train exactly the model's parameters, or a restart could not repeat its steps.
    """

    def __init__(
        self,
        make: MakeOptimiser,
        model: FlatModel,
        steps: int,
        epoch: int = 1,
        evaluate: Callable[[], Evaluation] | None = None,
        folder: Path | None = None,
        *,
        private: bool = False,
        warn: Callable[[str], None] = lambda _: None,
    ) -> None:
        if not callable(make):
            raise schedules.not_a_function(make)
        self._optimiser, self._schedules = schedules.parse(make(model.module), epoch)
        _require_all_parameters(self._optimiser, model.module)
        self._model, self._folder, self._private, self._warn = model, folder, private, warn
        self._parameters = list(trainable_parameters(model.module).values())
        self._used = set(self._parameters)
        self._watches: list[RemovableHandle] = []
        names = " ".join(type(each.scheduler).__name__ for each in self._schedules)
        self._settings = f"{self._optimiser!r} {names or 'NoneType'}"
        self._number = 0
        self._fresh = SavedState(self._live(), folder)
        self._adopted: SavedState | None = None
        """None if the live state is the adopted one."""
        self._evaluate: Callable[[], Evaluation] | None = None
        self._try_out(steps)
        self._evaluate = evaluate

    def step(self, vector: Tensor, gradient: Tensor, number: int) -> None:
        if self._adopted is None:
            self._adopted = SavedState(self._live(), self._folder)
        self._advance_schedules(number)
        with self._model.parameters_in(vector, gradient):
            self._leave_out_unused()
            self._optimiser.step()

    def reset(self) -> None:
        if self._adopted is not None:
            self._load(self._adopted.read)

    def adopt(self) -> None:
        self._adopted = None

    def spare_gradient(self) -> None:
        """Watch which parameters the next gradient needs."""
        if self._private:
            return
        self._end_watch()
        self._used = set()
        watch: Any = nn.Parameter.register_post_accumulate_grad_hook
        self._watches = [watch(each, self._used.add) for each in self._parameters if each.requires_grad]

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
        return pack(self._settings, self._live() if self._adopted is None else self._adopted.read())

    def restore(self, state: dict[str, Tensor]) -> None:
        settings, saved = unpack(state) if "optimiser" in state else (None, None)
        if settings not in (None, self._settings):
            self._warn("optimizer: its settings are not those of the checkpoint, so its state starts afresh")
        self._load((lambda: saved) if settings == self._settings else self._fresh.read)

    def _advance_schedules(self, number: int) -> None:
        for schedule in self._schedules:
            schedule.advance(self._number, number, self._evaluate)
        self._number = number

    def _live(self) -> State:
        """The state after the last gradient step, not copied."""
        of_schedules = [each.scheduler.state_dict() for each in self._schedules]
        return {"number": self._number, "optimiser": self._optimiser.state_dict(), "schedules": of_schedules}

    def _load(self, read: Callable[[], State]) -> None:
        """Adopt a state. The live one gives up its memory first."""
        self._optimiser.state.clear()
        state, groups = read(), self._optimiser.param_groups
        with self._model.parameters_in(self._model.vector, self._model.gradient):  # the state takes their dtype
            self._optimiser.load_state_dict(state["optimiser"])
        for group, loaded in zip(groups, [dict(each) for each in self._optimiser.param_groups], strict=True):
            group.clear()  # the user may hold it, to change its lr
            group.update(loaded)
        self._optimiser.param_groups = groups
        saved = state["schedules"] if "schedules" in state else [state["schedule"]]  # of version 1
        for schedule, of_schedule in zip(self._schedules, saved, strict=False):
            schedule.scheduler.load_state_dict(of_schedule)
        self._number, self._adopted = state["number"], None

    def _try_out(self, steps: int) -> None:
        """Take two steps, repeat the second as a restarted node would, and take the last one of the run."""
        name, vector = type(self._optimiser).__name__, torch.empty_like(self._model.vector)

        def digest_after(number: int) -> bytes:
            self.step(vector.copy_(self._model.vector), self._model.gradient.fill_(1), number)
            return blake3.blake3(vector.cpu().view(torch.uint8).numpy().data).digest()

        def rate_in(number: int) -> float:
            self._advance_schedules(number)
            return max(float(group.get("lr") or 0) for group in self._optimiser.param_groups)

        try:
            with _without_hooks(self._optimiser):
                self._load(self._fresh.read)
                rates = [rate_in(0)]
                digest_after(0)
                copies = list(notices.of_optimizer(self._optimiser))
                self.adopt()
                self._adopted = SavedState(unpack(self.state(), copied=False)[1], self._folder)
                stepped = digest_after(1)
                self.reset()
                repeated = digest_after(1)
                rates += map(rate_in, range(1, steps) if self._schedules else ())
                digest_after(steps - 1)
        except Exception as error:  # whatever the optimiser raises
            why = str(error).partition("\n")[0]
            raise ConfigError(
                f"optimiser: {name} cannot take {steps} gradient steps here, or its state cannot be saved ({why})",
                remedy="choose an optimiser and a schedule that last for the run, whose step() needs no argument, "
                "and whose state_dict() holds plain values",
                code="optimizer.trial-failed",
            ) from error
        if stepped != repeated:
            raise ConfigError(
                f"optimiser: {name} draws random numbers, or its state_dict() lacks a part of its state, so a "
                "restarted node would step elsewhere",
                remedy="choose another, or complete its state_dict()",
                code="optimizer.not-reproducible",
            )
        self._load(self._fresh.read)
        for text in (*copies, *schedules.surprises(self._schedules, rates)):
            self._warn(text)


@contextmanager
def _without_hooks(optimiser: Optimizer) -> Iterator[None]:
    """Hide trial steps from the user's hooks, which may count steps or average the weights."""
    kinds = [getattr(optimiser, f"_optimizer_step_{when}_hooks", {}) for when in ("pre", "post")]
    kept = [dict(hooks) for hooks in kinds]
    for hooks in kinds:
        hooks.clear()
    try:
        yield
    finally:
        for hooks, own in zip(kinds, kept, strict=True):
            hooks.update(own)


def _require_all_parameters(optimiser: Optimizer, module: nn.Module) -> None:
    """Check that an optimiser holds the module's trainable parameters and no other module's."""
    held = {id(parameter) for group in optimiser.param_groups for parameter in group["params"]}
    if held - {id(parameter) for parameter in module.parameters()}:
        raise ConfigError(
            "optimiser: it holds parameters that are not the module's",
            remedy="take them from the module that your function is given",
            code="optimizer.foreign-parameters",
        )
    left_out = [name for name, parameter in trainable_parameters(module).items() if id(parameter) not in held]
    if left_out:
        raise ConfigError(
            f"optimiser: it leaves out {len(left_out)} trainable parameters, such as {left_out[0]}",
            remedy="give it these too, or freeze them by requires_grad_(False), so that nodes do not exchange them",
            code="optimizer.missing-parameters",
        )
