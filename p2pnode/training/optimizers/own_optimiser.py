"""Takes local steps with a user's own torch optimizer and schedules. Only a task that has one loads this module."""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import blake3
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from p2pnode.errors import ConfigError, NonFinite
from p2pnode.training.devices import CPU
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.gradient_weighting.observer import Observer
from p2pnode.training.host_copies import split_like
from p2pnode.training.optimizers import memories, schedules
from p2pnode.training.optimizers.common_epoch import CommonEpoch
from p2pnode.training.optimizers.descent import MakeOptimiser
from p2pnode.training.optimizers.rollback import SavedState, State, pack, unpack
from p2pnode.training.optimizers.soundness import unsound_parameters
from p2pnode.training.optimizers.timetable import Timetable
from p2pnode.training.parameters.flat_model import FlatModel, trainable_parameters

_FIRST_RATE = re.compile(r"^ +lr: .*\n", re.MULTILINE)
"""This line of an optimizer's description has the rate of the first step, which a schedule may have chosen."""


class OwnOptimiser:
    """This local optimizer wraps the user's torch optimizer and schedules, so that steps can be undone and saved.

    It computes in float32 for all parameters. A `Timetable` keeps the schedules at the network's step. Between the
    network's steps, the user's own objects hold the state, so a change of the learning rate takes effect. During a
    step there is one saved copy of the state, to which `reset` returns.

    Args:
        make: the user's function that creates the optimizer, and any schedules, for a module.
        steps: the number of local steps in the whole run, at least 1.
        epoch: the number of local steps in an epoch of this site's own data, at least 1.
        evaluate: a function that tests the present model, for schedules that need results, such as `ReduceLROnPlateau`.
        folder: the folder for a temporary file that holds a large saved state; see `SavedState`.
        private: true if it must stay secret which parameters took part in a gradient.
        warn: a function that receives warnings about behaviour that the user would not expect.
        common: the epoch of all sites, which `follow_common_epoch` gives the schedules; None if there is none.

    Raises:
        ConfigError: if the optimizer does not train exactly the model's parameters, fails in a trial, or takes steps
            that a restarted node could not repeat.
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
        common: CommonEpoch | None = None,
    ) -> None:
        if not callable(make):
            raise schedules.not_a_function(make)
        self._optimiser, timed = schedules.parse(make(model.module), epoch)
        _require_all_parameters(self._optimiser, model.module)
        if private and any(each.needs_results for each in timed):
            raise ConfigError(
                "privacy: ReduceLROnPlateau lets the test data steer the updates, which no noise covers",
                remedy="use a schedule by steps",
                code="privacy.schedule-by-results",
            )
        self._model, self._folder, self._private, self._warn = model, folder, private, warn
        self._parameters = list(trainable_parameters(model.module).values())
        self._used = set(self._parameters)
        self._watches: list[RemovableHandle] = []
        self._observer: Observer | None = None
        self._timetable = Timetable(self._optimiser, timed, steps, epoch, warn, common)
        self._settings = f"{self._optimiser!r} {self._timetable.names}"
        self._left_at: Tensor | None = None
        """These are the weights that the optimizer's state assumes. They are kept only if that can become false."""
        self._needs_mending = memories.memory_of(self._optimiser).mend is not None
        self.own_epoch = self._timetable.own_epoch
        """This is the `epoch` of this site's data if a schedule counts epochs, and otherwise None."""
        self._fresh = SavedState(self._live(), folder)
        self._adopted: SavedState | None = None
        """This is a copy of the committed state during a step, and None while the live state is committed."""
        self._has_finite_state = True
        """This is false for an optimizer whose state has NaN or infinity by design, even after a sound step."""
        self._try_out(steps)
        self._timetable.begin_survey()
        self._timetable.evaluate = evaluate

    def step(self, vector: Tensor, gradient: Tensor, number: int) -> None:
        self._save()
        self._timetable.advance_to(number)
        with self._model.parameters_in(vector, gradient):
            self._leave_out_unused()
            if self._observer is not None:
                self._observer.before_step(self._optimiser)
            self._optimiser.step()
        if self._observer is not None:
            self._observer.after_step(self._optimiser)
        if self._needs_mending:
            self._left_at = vector.clone()

    def follow_exchange(self) -> None:
        """Mends the optimizer's state if the node has moved the weights. It is a part of the step.

        The weights that the state assumes are saved with it. So the result is the same after a rollback or a restart.
        """
        if self._left_at is None:
            return
        self._save()
        model, parameters = self._model, list(self._model.named.values())
        parts = zip(parameters, split_like(self._left_at.to(model.vector.device), parameters), strict=True)
        with model.parameters_in(model.vector, model.gradient):
            memories.mend(self._optimiser, {each: values.view(each.shape) for each, values in parts})
        self._left_at = model.vector.clone()

    def follow_common_epoch(self) -> None:
        """Lets the schedules count by the sites' common epoch, as far as it is known now. It is a part of the step."""
        self._timetable.follow_common_epoch(self._save)

    def require_sound_state(self, t: int) -> None:
        """Raises `NonFinite` if the steps of round t have left NaN or infinity in the state, if not in the weights.

        Adam would never again move a weight whose second moment has overflowed.
        """
        if self._has_finite_state and unsound_parameters(self._optimiser):
            raise NonFinite(f"step {t} leads to NaN or infinity in the optimizer's state; a gradient was too large")

    def observed(self, exchanged: Sequence[nn.Parameter]) -> Observer:
        """Returns an observer of the model's exchanged parameters, which is told of every step from now on."""
        memory = zip(exchanged, split_like(self._model.exchanged, exchanged), strict=True)
        self._observer = Observer(exchanged, {each: values.view(each.shape) for each, values in memory})
        self._observer.follow(self._optimiser)
        return self._observer

    def _save(self) -> None:
        if self._adopted is None:
            self._adopted = SavedState(self._live(), self._folder)

    def reset(self) -> None:
        if self._adopted is not None:
            self._load(self._adopted.read)

    def adopt(self) -> None:
        self._adopted = None

    def spare_gradient(self) -> None:
        """Begins to record which parameters take part in the next gradient, so that the step can skip the others.

        In private training it records nothing, because that information would reveal something about the samples.
        """
        self._save()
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
        """Sets the gradient to None for each parameter that took no part in the last backward pass.

        Torch's optimizers skip a parameter without a gradient, but they may move one whose gradient is zero.

        A gradient can also come from outside autograd, so that of such a parameter is tested for zeros. The test waits
        for a GPU. The model therefore watches the parameter from then on, and knows the answer without a test.
        """
        self._end_watch()
        model, unused = self._model, [each for each in self._parameters if each not in self._used]
        doubtful = {each: each.grad for each in unused if each not in model.without_gradient and each.grad is not None}
        has_gradient = torch.stack([each.any() for each in doubtful.values()]).tolist() if doubtful else []
        zero = {each for each, found in zip(doubtful, has_gradient, strict=True) if not found}
        for parameter in zero | model.without_gradient:
            parameter.grad = None
        model.watched, model.without_gradient = model.watched | zero, set()

    def forget(self) -> None:
        state, fresh = self._live(), self._fresh.read()["optimiser"]["state"]
        state = SavedState(state | {"optimiser": state["optimiser"] | {"state": fresh}}, self._folder)
        self._load(state.read)

    def state(self) -> dict[str, Tensor]:
        state = self._live() if self._adopted is None else self._adopted.read_on_host()
        return pack(self._settings, state | {"plan": self._timetable.plan(state["number"])})

    def restore(self, state: dict[str, Tensor]) -> None:
        settings, saved = unpack(state) if "optimiser" in state else (None, {})
        if settings is not None and _own_settings(settings) == _own_settings(self._settings):
            self._load(lambda: saved)
            self._timetable.follow_code(saved.get("plan"))
        else:
            if settings is not None:
                self._warn("optimizer: its settings are not those of the checkpoint, so its state starts afresh")
            self._load(self._fresh.read)
        if saved:
            self._timetable.restore_epochs(saved)

    def _live(self) -> State:
        """Returns the uncopied present state of the optimizer and its schedules, with the last step's number."""
        state = {"optimiser": self._optimiser.state_dict(), **self._timetable.state()}
        return state if self._left_at is None else {**state, "left_at": self._left_at}

    def _load(self, read: Callable[[], State]) -> None:
        """Loads the state that `read` returns into the optimizer and its schedules, and makes it the committed state.

        The present state is freed before `read` is called, so that both are never in memory together.
        """
        self._optimiser.state.clear()
        state, groups = read(), self._optimiser.param_groups
        # Torch casts a loaded state to the dtype of the parameters, so these must be float32 here.
        with self._model.parameters_in(self._model.vector, self._model.gradient), _casting_state():
            self._optimiser.load_state_dict(state["optimiser"])
        for group, loaded in zip(groups, [dict(each) for each in self._optimiser.param_groups], strict=True):
            # Each group stays the same dict, because the user may hold it to change its learning rate.
            group.clear()
            group.update(loaded)
        self._optimiser.param_groups = groups
        self._timetable.load(state)
        self._left_at, self._adopted = state.get("left_at"), None

    def _try_out(self, steps: int) -> None:
        """Tests that the optimizer can step and resume.

        The trial takes two steps, and repeats the second as a restarted node would. It then resets the optimizer and
        the parameters.

        Raises:
            ConfigError: if a step or the saving of the state fails, or the repeated step gives another result.
        """
        name, vector = type(self._optimiser).__name__, self._model.vector
        self._model.reattach()
        before = vector.to(CPU, copy=True)

        def digest_after(number: int) -> bytes:
            try:
                self.step(vector, self._model.gradient.fill_(1), number)
                return blake3.blake3(vector.cpu().view(torch.uint8).numpy().data).digest()
            finally:
                vector.copy_(before)

        try:
            with _without_hooks(self._optimiser):
                self._load(self._fresh.read)
                digest_after(0)
                self._has_finite_state = not unsound_parameters(self._optimiser)
                memories.require_no_copies(self._optimiser, self._model.shared_parameters)
                self.adopt()
                self._adopted = SavedState(unpack(self.state(), copied=False)[1], self._folder)
                stepped = digest_after(1)
                self.reset()
                repeated = digest_after(1)
        except ConfigError:
            raise
        except Exception as error:  # The user's optimizer may raise anything.
            why = str(error).partition("\n")[0]
            raise ConfigError(
                f"optimiser: {name} cannot take {steps} gradient steps here, or its state cannot be saved ({why})",
                remedy="choose an optimiser and a schedule whose step() needs no argument, "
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


def _own_settings(settings: str) -> str:
    """Returns the description of an optimizer without the rate that a schedule has derived from its `initial_lr`."""
    return _FIRST_RATE.sub("", settings) if "initial_lr: " in settings else settings


@contextmanager
def _without_hooks(optimiser: Optimizer) -> Iterator[None]:
    """Removes the optimizer's step hooks inside the block, so that the user's hooks do not see the trial steps.

    Such hooks may count steps or average the weights.
    """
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
    """Raises ConfigError unless the optimizer holds all the module's trainable parameters, and no foreign ones."""
    held = {id(parameter) for group in optimiser.param_groups for parameter in group["params"]}
    if held - {id(parameter) for parameter in nn.Module.parameters(module)}:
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


def _casting_state() -> AbstractContextManager[object]:
    """Makes torch cast a loaded state to the dtype of the parameters. An older torch has no choice, and always does."""
    choose = getattr(torch.optim, "preserve_state_dtype_on_load", None)
    return nullcontext() if choose is None else choose(False)
