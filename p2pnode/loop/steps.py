"""Finds the optimizer of a training loop, and reports its steps."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from p2pnode.errors import ConfigError
from p2pnode.loop.outsiders import Outsiders

ALONE_STEPS = 101
"""Steps in a row from which the optimizer of another part of the model counts. A GAN's critic takes up to 100."""

NOT_ENTERED = (
    "attach: the node runs only inside a with block, so this loop trains alone. Remedy: write `with "
    "p2pnode.attach(model, optimizer) as network:`"
)

_refusals: WeakKeyDictionary[Optimizer, RemovableHandle] = WeakKeyDictionary()


def refuse_next_step(optimizer: Optimizer) -> None:
    """Let the next step raise `ConfigError`, unless `allow_steps` comes first."""

    def refuse(stepping: Optimizer, *_: object) -> None:
        allow_steps(stepping)
        raise ConfigError(NOT_ENTERED)

    allow_steps(optimizer)
    _refusals[optimizer] = optimizer.register_step_pre_hook(refuse)


def allow_steps(optimizer: Optimizer) -> None:
    if (refusal := _refusals.pop(optimizer, None)) is not None:
        refusal.remove()


class Steps:
    """Follows the optimizers of one module inside a `with` block.

    A step counts once, however optimizers wrap each other. It also counts if a `GradScaler` skips it, as it does for
    the script's schedule. If the attached optimizer rests while another trains the module, that one counts.

    Args:
        attached: None if the loop counts by itself.
        before: called before any optimizer of the module steps.
        count: called with the optimizer after each step that counts.
        warn: told of `Outsiders`.
    """

    def __init__(
        self,
        module: nn.Module,
        attached: Optimizer | None,
        before: Callable[[], None],
        count: Callable[[Optimizer], None],
        warn: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._outsiders = Outsiders(module, warn)
        self._parameters = set(module.parameters())
        self._attached = self._counting = attached
        self._before, self._count = before, count
        self._nested: list[Optimizer] = []
        self._uncounted = Counter[Optimizer]()
        self._partners = WeakSet[Optimizer]()
        """Those after which the attached one has stepped again. They take turns with it, and do not replace it."""
        self._ended = 0

    def __enter__(self) -> None:
        _install()
        _following.append(self)

    def __exit__(self, *_: object) -> None:
        _following.remove(self)
        self._outsiders.close()

    def begin(self, optimizer: Optimizer) -> None:
        self._outsiders.note_step(optimizer)
        if self._trains(optimizer):
            self._before()
            # One that is there already has raised an exception, or calls super().step().
            self._nested = [optimizer] if optimizer in self._nested else [*self._nested, optimizer]

    def end(self, optimizer: Optimizer) -> None:
        if self._nested and optimizer is self._nested[0]:
            nested, self._nested = self._nested, []
            self._stepped(next((each for each in nested if each in (self._attached, self._counting)), nested[-1]))

    @contextmanager
    def scaled(self, optimizer: Optimizer) -> Iterator[None]:
        """Surrounds `GradScaler.step`."""
        ended = self._ended
        yield
        if ended == self._ended and isinstance(plain := _unwrapped(optimizer), Optimizer) and self._trains(plain):
            self._before()
            self._stepped(plain)

    def _trains(self, optimizer: Optimizer) -> bool:
        return not self._parameters.isdisjoint(_held(optimizer))

    def _stepped(self, optimizer: Optimizer) -> None:
        self._ended += 1
        if self._counting is None:
            return
        steps = 1
        if optimizer is self._attached:
            self._partners.update([self._counting, *self._uncounted])
        elif optimizer is not self._counting:
            self._uncounted[optimizer] += 1
            replaces = optimizer not in self._partners and not set(_held(self._counting)).isdisjoint(_held(optimizer))
            if self._uncounted[optimizer] < (2 if replaces else ALONE_STEPS):
                return
            steps += replaces  # its first step
        self._counting = optimizer
        self._uncounted.clear()
        for _ in range(steps):
            self._count(optimizer)


_following: list[Steps] = []


@cache
def _install() -> None:
    """The hooks stay: removing one breaks a step that another thread is in."""
    eager: Any = torch.compiler.disable  # a compiled step would trace the whole node

    def hook(method: Callable[[Steps, Optimizer], None]) -> Callable[..., None]:
        def tell_all(optimizer: Optimizer) -> None:
            for steps in tuple(_following):
                method(steps, optimizer)

        untraced = eager(tell_all)
        return lambda optimizer, *_: untraced(optimizer) if _following else None

    register_optimizer_step_pre_hook(hook(Steps.begin))
    register_optimizer_step_post_hook(hook(Steps.end))
    scaled_step = GradScaler.step

    @wraps(scaled_step)
    def step(scaler: GradScaler, optimizer: Optimizer, *arguments: object, **options: object) -> float | None:
        with ExitStack() as stack:
            for steps in tuple(_following):
                stack.enter_context(steps.scaled(optimizer))
            return scaled_step(scaler, optimizer, *arguments, **options)

    GradScaler.step = step  # type: ignore[method-assign,assignment]  # it has no hook for a step that it skips


def _held(optimizer: Optimizer) -> Iterator[Tensor]:
    return (each for group in optimizer.param_groups for each in group["params"])


def _unwrapped(optimizer: object) -> object:
    """Wrappers, such as SAM and those of Accelerate, Lightning and Opacus, hold one optimizer under any name."""
    seen = [optimizer]
    while True:
        values = (getattr(seen[-1], "optimizer", None), *getattr(seen[-1], "__dict__", {}).values())
        inner = {each for each in values if isinstance(each, Optimizer) and each not in seen}
        if len(inner) != 1:
            return seen[-1]
        seen.append(inner.pop())


def checked(given: object, module: nn.Module) -> Optimizer:
    """The optimizer that changes the module, without its wrappers."""
    optimizer = _unwrapped(given)
    if not isinstance(optimizer, Optimizer):
        raise ConfigError(
            f"optimizer: a {type(optimizer).__name__}. Remedy: give one torch.optim.Optimizer, of several the one that "
            "steps last; or give None, and call network.step() after each step"
        )
    held = {each for each in _held(optimizer) if each.requires_grad}
    if outside := held - set(module.parameters()):
        raise ConfigError(
            f"optimizer: {len(outside)} of its {len(held)} parameters are not in the model, so the members would not "
            "exchange them. Remedy: attach a module that holds all, such as an nn.ModuleDict; personal= keeps a part "
            "at this site"
        )
    return optimizer
