"""Compares a model of transformers with the one that `from_pretrained` builds from the same configuration.

A folder holds no code. Its loader knows nothing of the layers that a script has replaced, added or tied, and only
logs that it fills the gaps with random weights.
"""

from collections.abc import Collection, Iterator
from copy import deepcopy
from typing import Any, NamedTuple

import torch
from torch import nn

from p2pnode.training.parameters.sharded import own_class
from p2pnode.training.parameters.weights import plain_name


class Rebuilt(NamedTuple):
    """Says what a loader makes of a model's weights.

    Attributes:
        tied: the names of the copies that the loader restores by itself.
        misfits: the names of the parameters that the loader would draw at random, ignore or overwrite.
    """

    tied: Collection[str]
    misfits: list[str]


def rebuilt(model: Any) -> Rebuilt:  # noqa: ANN401
    """Returns what `from_pretrained` makes of this model. It finds no misfits if it cannot build the model's class."""
    declared = getattr(model, "all_tied_weights_keys", None)  # Version 4 lacks this attribute.
    if (built := _without_values(model)) is None:
        return Rebuilt(declared or (), [])
    own, expected = _parameters(model), _parameters(built)
    misfits = [name for name in expected if name not in own and not _is_switched_off(model, name)]
    misfits += _ignored(model, built, own.keys() - expected.keys())
    if declared is not None:
        return Rebuilt(declared, misfits)
    first = {parameter: name for name, parameter in built.named_parameters()}
    ties = {name: first[parameter] for name, parameter in expected.items() if name != first[parameter]}
    # Version 4 ties these weights even if the folder has different values for them.
    return Rebuilt(ties, misfits + [name for name in ties if name in own and own[name] is not own.get(ties[name])])


def _without_values(model: Any) -> nn.Module | None:  # noqa: ANN401
    """Builds the model anew on the meta device, where it takes no memory.

    It returns None for a user's own class, whose constructor may do anything, and for a quantized model, whose layers
    the loader replaces.
    """
    kind = own_class(model)
    if not kind.__module__.startswith("transformers.") or getattr(model.config, "quantization_config", None):
        return None
    try:
        with torch.random.fork_rng(devices=[]), torch.device("meta"):
            built: nn.Module = kind(deepcopy(model.config))
    except Exception:  # Some classes need further arguments or real tensors.
        return None
    return built


def _parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    return {plain_name(name): parameter for name, parameter in model.named_parameters(remove_duplicate=False)}


def _is_switched_off(model: nn.Module, name: str) -> bool:
    """Returns whether the model has None for this parameter or a layer around it, as for an unused pooler or bias."""
    part: object = model
    return any((part := getattr(part, segment, ...)) is None for segment in name.split("."))


def _ignored(model: nn.Module, built: nn.Module, further: Collection[str]) -> Iterator[str]:
    """Yields those of the model's further parameters that lie in a replaced layer, or in a longer list of layers.

    The code of transformers uses no others, such as those of a second head that only the script calls.
    """
    own = {plain_name(f"{path}."): own_class(layer) for path, layer in model.named_modules()}
    layers = {f"{path}.": layer for path, layer in built.named_modules() if path}
    for name in sorted(further):
        if (path := max(filter(name.startswith, layers), key=len, default=None)) is None:
            continue
        if isinstance(layers[path], nn.ModuleList | nn.Sequential) or own.get(path) is not type(layers[path]):
            yield name
