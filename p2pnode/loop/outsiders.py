"""Finds parameters that a loop trains together with the attached model, but keeps outside it.

Examples are the class centres of a margin loss, a separate head, and a GAN's critic. They share a backward pass with
the model. An unrelated model in the same script does not.
"""

import gc
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

_WATCHED_STEPS = 20
"""Steps of an optimizer during which hooks follow its gradients."""

_OPTIMIZERS_MAX = 16
"""A loop may make a new optimizer for each batch."""


class Outsiders:
    """Warns of such parameters. Only steps of the thread that creates it count."""

    def __init__(self, module: nn.Module, warn: Callable[[str], None]) -> None:
        self._inside, self._warn, self._thread = set(module.parameters()), warn, threading.get_ident()
        self._steps = Counter[Optimizer]()
        self._watches: dict[Optimizer, _Watch] = {}

    def note_step(self, optimizer: Optimizer) -> None:
        """Any optimizer of the process is about to step."""
        if threading.get_ident() != self._thread:
            return
        if optimizer not in self._steps and len(self._steps) < _OPTIMIZERS_MAX:
            self._steps[optimizer] = 0
            held = [each for group in optimizer.param_groups for each in group["params"] if each not in self._inside]
            if outside := [each for each in held if isinstance(each, nn.Parameter) and each.requires_grad]:
                self._watches[optimizer] = _Watch([each for each in self._inside if each.requires_grad], outside)
        elif (watch := self._watches.get(optimizer)) is not None:
            self._steps[optimizer] += 1
            if watch.joined is not None:
                self._warn(
                    f"{type(optimizer).__name__} trains {_name(watch.joined)} together with the model, but it is not "
                    "part of it. So each site keeps its own, and the certified model lacks it. Remedy: attach a module "
                    "that holds both, such as an nn.ModuleDict; personal= keeps a part at this site on purpose"
                )
            if watch.joined is not None or self._steps[optimizer] == _WATCHED_STEPS:
                self._watches.pop(optimizer).hooks.close()

    def close(self) -> None:
        """Remove all hooks."""
        while self._watches:
            self._watches.popitem()[1].hooks.close()
        self._steps.clear()


class _Watch:
    """`joined` becomes an outside parameter that got its gradient in the same backward pass as one inside."""

    def __init__(self, inside: list[nn.Parameter], outside: list[nn.Parameter]) -> None:
        self.joined: Tensor | None = None
        self.hooks = ExitStack()
        self._latest: dict[bool, tuple[int, Tensor]] = {}
        for within, parameters in ((True, inside), (False, outside)):
            for parameter in parameters:
                register: Callable[..., RemovableHandle] = parameter.register_post_accumulate_grad_hook
                self.hooks.enter_context(register(partial(self._note, within)))

    def _note(self, within: bool, parameter: Tensor) -> None:
        if torch.compiler.is_compiling():
            return
        self._latest[within] = torch._C._current_graph_task_id(), parameter
        if len({backward for backward, _ in self._latest.values()}) < len(self._latest):
            self.joined = self._latest[False][1]


def _name(parameter: Tensor) -> str:
    for layer in gc.get_objects():
        if issubclass(type(layer), nn.Module) and type(own := vars(layer).get("_parameters")) is dict:
            for name, each in own.items():
                if each is parameter:
                    return f"{type(layer).__name__}.{name}"
    return f"a parameter of shape {tuple(parameter.shape)}"
