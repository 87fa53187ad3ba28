"""Finds the optimizer of a training loop, and reports its steps."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from p2pnode.errors import ConfigError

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


@contextmanager
def after_each_step(optimizer: Optimizer, call: Callable[[], None]) -> Iterator[None]:
    """Inside, call this once after each step."""
    stepping = False

    def before(*_: object) -> None:
        nonlocal stepping
        stepping = True

    def after(*_: object) -> None:
        nonlocal stepping
        if stepping:  # an optimizer that calls super().step() may run its hooks twice
            stepping = False
            call()

    eager: Any = torch.compiler.disable  # a compiled step would trace the whole node
    with optimizer.register_step_pre_hook(eager(before)), optimizer.register_step_post_hook(eager(after)):
        yield


def checked(optimizer: object, module: nn.Module) -> Optimizer:
    """The optimizer that changes the module, without the wrappers of Accelerate, Lightning and Opacus."""
    for name in ("optimizer", "original_optimizer"):
        if isinstance(inner := getattr(optimizer, name, None), Optimizer) and inner is not optimizer:
            return checked(inner, module)
    if not isinstance(optimizer, Optimizer):
        raise ConfigError(
            f"optimizer: a {type(optimizer).__name__}. Remedy: give one torch.optim.Optimizer, of several the one that "
            "steps last; or give None, and call network.step() after each step"
        )
    held = {each for group in optimizer.param_groups for each in group["params"] if each.requires_grad}
    if outside := held - set(module.parameters()):
        raise ConfigError(
            f"optimizer: {len(outside)} of its {len(held)} parameters are not in the model, so the members would not "
            "exchange them. Remedy: attach a module that holds all, such as an nn.ModuleDict; personal= keeps a part "
            "at this site"
        )
    return optimizer
