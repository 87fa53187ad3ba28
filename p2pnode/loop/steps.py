"""Finds the optimizer that trains a script's model, and reports each of its steps exactly once."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from numbers import Real
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer

from p2pnode.errors import ConfigError
from p2pnode.loop import hooks
from p2pnode.loop.entry_points import ATTACH, EntryPoint
from p2pnode.loop.healing import Healer
from p2pnode.training.gradient_weighting.observer import Observer
from p2pnode.training.optimizers.memories import Memories

type Attached = Callable[[], Optimizer | None] | None
"""This type is a weak reference to the optimizer that was given to `attach`, or None if the loop counts its own steps.

Calling the reference returns the optimizer, or None once the script has dropped it.
"""

ALONE_STEPS = 101
"""The steps of an optimizer for another part of the model count once it has taken this many in a row.

In that time the counted optimizer must not have stepped. The number is above 100, since a GAN's critic takes up to 100
steps between two of its generator.
"""


_refusals: WeakKeyDictionary[Optimizer, Callable[[], None]] = WeakKeyDictionary()


def not_entered() -> ConfigError:
    """Returns the error for a script that trains although it has not entered the with block of `attach`."""
    return ConfigError(
        "attach: the node runs only inside a with block, so this loop trains alone",
        remedy="write `with p2pnode.attach(model, optimizer) as network:`",
        code="attach.not-entered",
    )


def refuse_next_step(optimizer: Optimizer) -> None:
    """Makes this optimizer's next step raise `ConfigError`, unless `allow_steps` is called before.

    This catches a script that calls `attach` but forgets the `with`, and would silently train alone.
    """

    def refuse(stepping: Optimizer) -> None:
        allow_steps(stepping)
        raise not_entered()

    allow_steps(optimizer)
    _refusals[optimizer] = hooks.before_next_step(optimizer, refuse)


def allow_steps(optimizer: Optimizer) -> None:
    """Cancels an earlier `refuse_next_step` for this optimizer, if there was one."""
    _refusals.pop(optimizer, lambda: None)()


class Steps:
    """Decides which optimizer steps of the process count as local steps of one module, and reports them.

    It is the listener of `hooks.on_optimizers`. A step counts once, however optimizers wrap each other. A step also
    counts if a `GradScaler` skips it, because the script's schedule counts it too. If the attached optimizer rests
    while another trains the module, the steps of the other one count.

    Args:
        module: The optimizers that hold parameters of this module are followed.
        attached: It returns the optimizer that was given to `attach`. If it is None, no step is counted here.
        before: It is called before any optimizer of the module steps.
        count: It is called with the optimizer after each step that counts.
        other: It is called before an optimizer steps that is not the counted one, but only in the thread that made this
            object.
        averaging: It returns the context in which torch's `AveragedModel` reads a module.
        observer: It is told of every step of an optimizer of the module, whether that step counts or not.
        memories: It is told before each such step.
        healer: It is told before each such step, and of the scalers of these steps.
        evaluating: It returns True while the script's `evaluate` runs. Steps in there are none of the run.
    """

    def __init__(
        self,
        module: nn.Module,
        attached: Attached,
        before: Callable[[], None],
        count: Callable[[Sequence[Optimizer]], None],
        other: Callable[[Optimizer], None],
        averaging: Callable[[nn.Module], AbstractContextManager[None]],
        observer: Observer | None,
        memories: Memories,
        healer: Healer,
        evaluating: Callable[[], bool] = bool,
    ) -> None:
        self._evaluating = evaluating
        self._parameters, self._thread = set(nn.Module.parameters(module)), threading.current_thread()
        self._attached, self._before, self._count, self._other = attached, before, count, other
        self._averaging, self._observer, self._memories, self._healer = averaging, observer, memories, healer
        self._counting: Optimizer | None = None
        self._first = set(held(first)) if attached and (first := attached()) else set()
        self._nested: list[Optimizer] = []
        self._uncounted = Counter[Optimizer]()
        self._partners = WeakSet[Optimizer]()
        """This set holds the optimizers that take turns with the attached one, and so do not replace it.

        An optimizer joins it when the attached one steps again after it.
        """
        self._ended = 0
        self._rates = WeakKeyDictionary[Optimizer, list[tuple[Any, Any]]]()

    def rates(self) -> list[tuple[float, float]]:
        """Returns the rate and the initial rate of each group that has stepped since the last call, at its last step.

        They were noted before the step, since a trainer's callback hears of a step only after the scheduler's.
        """
        noted, self._rates = list(self._rates.values()), WeakKeyDictionary()
        return [(float(rate), float(initial)) for groups in noted for rate, initial in groups]

    def _note_rates(self, optimizer: Optimizer) -> None:
        # A rate may be a tensor on a GPU, so it is not read yet. It is copied, since a scheduler overwrites it.
        default = getattr(optimizer, "defaults", {}).get("lr")
        pairs = ((group.get("lr"), group.get("initial_lr", default)) for group in optimizer.param_groups)
        self._rates[optimizer] = [
            (rate.clone() if isinstance(rate, Tensor) else rate, initial)
            for rate, initial in pairs
            if all(isinstance(one, Real | Tensor) for one in (rate, initial))
        ]

    def before_step(self, optimizer: Optimizer) -> None:
        """Notes that an optimizer of the process is about to step, which may happen inside the step of its wrapper."""
        if self._evaluating():
            return
        if optimizer is not self._counting:
            if hooks.acts_for(self._thread):
                self._other(optimizer)
            if not self._trains(optimizer):
                return
        self._before()
        self._note_rates(optimizer)
        self._memories.before_step(optimizer)
        self._healer.follow(optimizer)
        if self._observer is not None:
            self._observer.before_step(optimizer)
        # An optimizer that is listed already has raised an exception in its last step, or calls super().step().
        self._nested = [optimizer] if optimizer in self._nested else [*self._nested, optimizer]

    def after_step(self, optimizer: Optimizer) -> None:
        """Notes that an optimizer has stepped. Of nested steps, only the end of the outermost one can count."""
        if self._evaluating():
            return
        if self._observer is not None:
            self._observer.after_step(optimizer)
        if self._nested and optimizer is self._nested[0]:
            nested, self._nested = self._nested, []
            if len(nested) > 1:
                known = (self._attached and self._attached(), self._counting)
                optimizer = next((each for each in nested if each in known), nested[-1])
            self._stepped(optimizer)

    def around_averaging(self, _average: nn.Module, module: nn.Module) -> AbstractContextManager[None]:
        return self._averaging(module)

    @contextmanager
    def around_scaled_step(self, scaler: GradScaler, optimizer: Optimizer) -> Iterator[None]:
        """Surrounds `GradScaler.step`, and counts a step of the module's optimizer even if the scaler skips it."""
        ended, plain = self._ended, _unwrapped(optimizer)
        if self._evaluating() or not (isinstance(plain, Optimizer) and self._trains(plain)):
            yield
            return
        self._healer.follow_scaler(scaler)
        yield
        if ended == self._ended:
            self._before()
            self._note_rates(plain)
            self._stepped(plain)

    def _trains(self, optimizer: Optimizer) -> bool:
        return not self._parameters.isdisjoint(held(optimizer))

    def _stepped(self, optimizer: Optimizer) -> None:
        """Reports a completed step if this optimizer is the counted one, or has now replaced the counted one.

        An optimizer of the same parameters takes over at its second step in a row. Any other takes over after
        `ALONE_STEPS` steps.
        """
        self._ended += 1
        if self._attached is None:
            return
        steps = 1
        if optimizer is not self._counting or self._uncounted:
            if optimizer is self._attached():
                self._partners.update(filter(None, [self._counting, *self._uncounted]))
            elif optimizer is not self._counting:
                self._uncounted[optimizer] += 1
                before = set(held(self._counting)) if self._counting else self._first
                replaces = optimizer not in self._partners and not before.isdisjoint(held(optimizer))
                if self._uncounted[optimizer] < (2 if replaces else ALONE_STEPS):
                    return
                # A replacement's first step was not reported yet, so it counts now.
                steps += replaces
            self._counting = optimizer
            self._uncounted.clear()
        for _ in range(steps):
            self._count([optimizer])


def held(optimizer: Optimizer) -> Iterator[Tensor]:
    """Returns an iterator over the parameters in all of the optimizer's parameter groups."""
    return (each for group in optimizer.param_groups for each in group["params"])


def _unwrapped(optimizer: object) -> object:
    """Returns the innermost optimizer inside any wrappers, or the object itself if it wraps none.

    Wrappers, such as SAM and those of Accelerate, Lightning and Opacus, hold exactly one optimizer, in an attribute of
    any name.
    """
    seen = [optimizer]
    while True:
        values = (getattr(seen[-1], "optimizer", None), *getattr(seen[-1], "__dict__", {}).values())
        inner = {each for each in values if isinstance(each, Optimizer) and each not in seen}
        if len(inner) != 1:
            return seen[-1]
        seen.append(inner.pop())


def checked(given: object, module: nn.Module, entry: EntryPoint = ATTACH) -> Optimizer:
    """Returns the torch optimizer inside any wrappers, after checking that it trains only parameters of the module.

    Raises:
        ConfigError: The object is no optimizer, or it trains parameters outside the module. The remedy uses the words
            of `entry`.
    """
    optimizer = _unwrapped(given)
    if not isinstance(optimizer, Optimizer):
        raise ConfigError(
            f"optimizer: a {type(optimizer).__name__}",
            remedy=entry.one_optimizer,
            code="optimizer.not-an-optimizer",
        )
    trained = {each for each in held(optimizer) if each.requires_grad}
    if outside := trained - set(nn.Module.parameters(module)):
        raise ConfigError(
            f"optimizer: {len(outside)} of its {len(trained)} parameters are not in the model, so the members would "
            "not exchange them",
            remedy=f"{entry.hold_all}. To keep a part of the model at this site, give {entry.name} personal=",
            code="optimizer.parameters-outside-model",
        )
    return optimizer
