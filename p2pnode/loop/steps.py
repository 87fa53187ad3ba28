"""Finds the optimizer of a training loop, and reports its steps."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import TypeAlias
from weakref import WeakKeyDictionary, WeakSet

from torch import Tensor, nn
from torch.optim import Optimizer

from p2pnode.errors import ConfigError
from p2pnode.loop import hooks
from p2pnode.loop.entry_points import ATTACH, EntryPoint

Attached: TypeAlias = Callable[[], Optimizer | None] | None
"""Returns the attached optimizer, while the script keeps it. None if the loop counts by itself."""

ALONE_STEPS = 101
"""Steps in a row from which the optimizer of another part of the model counts. A GAN's critic takes up to 100."""


_refusals: WeakKeyDictionary[Optimizer, Callable[[], None]] = WeakKeyDictionary()


def not_entered() -> ConfigError:
    """Return the error for a script that trains although it has not entered the with block of `attach`."""
    return ConfigError(
        "attach: the node runs only inside a with block, so this loop trains alone",
        remedy="write `with p2pnode.attach(model, optimizer) as network:`",
        code="attach.not-entered",
    )


def refuse_next_step(optimizer: Optimizer) -> None:
    """Let the next step raise `ConfigError`, unless `allow_steps` comes first."""

    def refuse(stepping: Optimizer) -> None:
        allow_steps(stepping)
        raise not_entered()

    allow_steps(optimizer)
    _refusals[optimizer] = hooks.before_next_step(optimizer, refuse)


def allow_steps(optimizer: Optimizer) -> None:
    _refusals.pop(optimizer, lambda: None)()


class Steps:
    """Follows the optimizers of one module, as the listener of `hooks.on_optimizers`.

    A step counts once, however optimizers wrap each other. It also counts if a `GradScaler` skips it, as it does for
    the script's schedule. If the attached optimizer rests while another trains the module, that one counts.

    Args:
        before: called before any optimizer of the module steps.
        count: called with the optimizer after each step that counts.
        other: called before a step of another optimizer than that, in this thread.
    """

    def __init__(
        self,
        module: nn.Module,
        attached: Attached,
        before: Callable[[], None],
        count: Callable[[Sequence[Optimizer]], None],
        other: Callable[[Optimizer], None],
        averaging: Callable[[nn.Module], AbstractContextManager[None]],
    ) -> None:
        self._parameters, self._thread = set(module.parameters()), threading.get_ident()
        self._attached, self._before, self._count, self._other = attached, before, count, other
        self.around_averaging = averaging
        self._counting: Optimizer | None = None
        self._first = set(held(first)) if attached and (first := attached()) else set()
        self._nested: list[Optimizer] = []
        self._uncounted = Counter[Optimizer]()
        self._partners = WeakSet[Optimizer]()
        """Those after which the attached one has stepped again. They take turns with it, and do not replace it."""
        self._ended = 0

    def before_step(self, optimizer: Optimizer) -> None:
        if optimizer is not self._counting:
            if threading.get_ident() == self._thread:
                self._other(optimizer)
            if not self._trains(optimizer):
                return
        self._before()
        # One that is there already has raised an exception, or calls super().step().
        self._nested = [optimizer] if optimizer in self._nested else [*self._nested, optimizer]

    def after_step(self, optimizer: Optimizer) -> None:
        if self._nested and optimizer is self._nested[0]:
            nested, self._nested = self._nested, []
            if len(nested) > 1:
                known = (self._attached and self._attached(), self._counting)
                optimizer = next((each for each in nested if each in known), nested[-1])
            self._stepped(optimizer)

    @contextmanager
    def around_scaled_step(self, optimizer: Optimizer) -> Iterator[None]:
        ended = self._ended
        yield
        if ended == self._ended and isinstance(plain := _unwrapped(optimizer), Optimizer) and self._trains(plain):
            self._before()
            self._stepped(plain)

    def _trains(self, optimizer: Optimizer) -> bool:
        return not self._parameters.isdisjoint(held(optimizer))

    def _stepped(self, optimizer: Optimizer) -> None:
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
                steps += replaces  # its first step
            self._counting = optimizer
            self._uncounted.clear()
        for _ in range(steps):
            self._count([optimizer])


def held(optimizer: Optimizer) -> Iterator[Tensor]:
    """The parameters that it trains."""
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


def checked(given: object, module: nn.Module, entry: EntryPoint = ATTACH) -> Optimizer:
    """The optimizer that changes the module, without its wrappers."""
    optimizer = _unwrapped(given)
    if not isinstance(optimizer, Optimizer):
        raise ConfigError(
            f"optimizer: a {type(optimizer).__name__}",
            remedy=entry.one_optimizer,
            code="optimizer.not-an-optimizer",
        )
    trained = {each for each in held(optimizer) if each.requires_grad}
    if outside := trained - set(module.parameters()):
        raise ConfigError(
            f"optimizer: {len(outside)} of its {len(trained)} parameters are not in the model, so the members would "
            "not exchange them",
            remedy=f"{entry.hold_all}. To keep a part of the model at this site, give {entry.name} personal=",
            code="optimizer.parameters-outside-model",
        )
    return optimizer
