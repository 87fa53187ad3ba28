"""Calls methods of torch's `Module` on a user's model, which may have given their names another meaning.

A model may have a method `train(x, y)` that holds its loop, or a list in `self.modules`. Its plain script runs, because
it never makes torch's call. So the node keeps two rules:

- It lists a model's parts by torch's own functions, as in `nn.Module.parameters(model)`.
- It acts on a model by `invoke` or `set_mode`. These honour an override that takes torch's arguments, such as a
  `train(mode)` that keeps BatchNorm frozen, and pass over any other. They do not rely on an override to return `self`.
"""

from annotationlib import Format
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from inspect import Parameter, signature
from typing import Any

from torch import nn

type _Arguments = tuple[tuple[object, ...], Mapping[str, object]]

_MODE_NAMES = ("mode", "training", "train", "train_mode", "is_train", "is_training", "flag", "on", "_")
"""An argument of `train` without torch's default is taken for the mode if it has one of these names."""

_RECURSIVE = ("train", "state_dict", "children")
"""Torch calls these methods of the inner layers too."""


def set_mode(module: nn.Module, *, training: bool) -> nn.Module:
    """Does what `module.train()` or `module.eval()` does in torch, and returns the module."""
    if training:
        invoke(module, "train", True)
    else:
        with _passing_over(module, {"train": ((False,), {})}):
            invoke(module, "eval")
    return module


def invoke(module: nn.Module, name: str, *arguments: object, **options: object) -> Any:  # noqa: ANN401  as the method
    """Calls a method of torch's `Module`, and passes over the overrides in any layer that have another meaning."""
    with _passing_over(module, {name: (arguments, options), "children": ((), {})}):
        return getattr(module, name)(*arguments, **options)


def has_own_train(module: nn.Module) -> bool:
    """Returns whether the module's `train` is something other than a switch of its mode."""
    return not _fits(module.train, "train", ((True,), {}))


@contextmanager
def _passing_over(module: nn.Module, calls: Mapping[str, _Arguments]) -> Iterator[None]:
    """Gives each layer whose method does not fit one of these calls the nearest inherited one that does."""
    hidden: list[tuple[dict[str, Any], str, dict[str, Any]]] = []
    try:
        for layer in nn.Module.modules(module):
            for name, call in calls.items():
                if (layer is module or name in _RECURSIVE) and not _fits(getattr(layer, name), name, call):
                    own = vars(layer)
                    hidden.append((own, name, {name: own[name]} if name in own else {}))
                    inherited = (vars(each).get(name) for each in type(layer).__mro__)
                    bound = (each.__get__(layer) for each in inherited if hasattr(each, "__get__"))  # type: ignore[union-attr]
                    own[name] = next(each for each in bound if _fits(each, name, call))
        yield
    finally:
        for own, name, former in hidden:
            own.pop(name, None)
            own.update(former)


def _fits(method: object, name: str, call: _Arguments) -> bool:
    """Returns whether a layer's attribute can be torch's method of this name, judged by the arguments that it takes."""
    if getattr(method, "__func__", None) is getattr(nn.Module, name):
        return True
    if not callable(method):
        return False
    try:
        taken = signature(method, annotation_format=Format.FORWARDREF)
        taken.bind(*call[0], **call[1])
    except TypeError:
        return False
    except ValueError:  # A compiled method has no signature.
        return True
    # A lambda, or a function that still takes `self`, is the usual way to pin the mode of one layer.
    if name != "train" or getattr(method, "__name__", "") == "<lambda>" or "self" in taken.parameters:
        return True
    return _takes_mode(next(iter(taken.parameters.values())))


def _takes_mode(first: Parameter) -> bool:
    """Returns whether the first argument of a `train` is the mode, unlike that of `train(loader)`."""
    if first.default is not None and first.default is not Parameter.empty:
        return first.default is True or (first.default is False and first.name in _MODE_NAMES)
    return first.kind is Parameter.VAR_POSITIONAL or first.name in _MODE_NAMES or first.annotation in (bool, "bool")
