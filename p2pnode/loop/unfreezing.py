"""Decides which frozen parameters the members exchange, so that a script can unfreeze them during the run.

The genesis fixes the exchanged parameters. While one of them is frozen, its updates are zero.
"""

import inspect
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from torch import nn

from p2pnode.config.home import Home, load_genesis
from p2pnode.config.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.loop.live_model import LiveModel
from p2pnode.training.weights import plain_names

Unfreeze: TypeAlias = bool | str | Sequence[str] | None

GUESSED_MAX = 2**25
"""Frozen numbers that a new network exchanges on a guess. A ResNet-50 has fewer, a language model's base more."""

_UNFREEZES = re.compile(r"\.requires_grad\s*=\s*(?!False)[^=\s]|\.requires_grad_\(\s*(?!False)|unfreez", re.IGNORECASE)


def candidates(module: nn.Module, unfreeze: Unfreeze) -> list[nn.Parameter]:
    """The frozen parameters in the named layers, or else all.

    Raises:
        ConfigError: if the model has no such layer.
    """
    named = plain_names(dict(module.named_parameters(remove_duplicate=False)))
    if unfreeze is not None and not isinstance(unfreeze, bool):
        layers = [f"{layer}." for layer in ([unfreeze] if isinstance(unfreeze, str) else unfreeze)]
        for layer in layers:
            if not any(f"{name}.".startswith(layer) for name in named):
                raise ConfigError(
                    f"unfreeze: the model has no layer {layer[:-1]!r}. Remedy: give True, or names of layers such as "
                    f"{next(iter(named)).partition('.')[0]!r}"
                )
        named = {name: each for name, each in named.items() if f"{name}.".startswith(tuple(layers))}
    inside = set(named.values())
    return [
        each for each in module.parameters() if each in inside and each.is_floating_point() and not each.requires_grad
    ]


def is_planned(model: LiveModel, frozen: Sequence[nn.Parameter], unfreeze: Unfreeze, home: Home) -> bool:
    """Whether the network exchanges these frozen parameters. Without a genesis, whether a new one should."""
    if not frozen:
        return False
    numbers = sum(each.numel() for each in frozen)
    if home.genesis.exists():
        with suppress(ConfigError):  # the node reports it
            agreed = load_genesis(home, NodeConfig.load(home.config)).training.model
            return agreed is not None and model.length < agreed.parameters <= model.length + numbers
        return False
    if unfreeze is not None:
        return bool(unfreeze)
    adapted = any(hasattr(layer, "peft_config") for layer in model.module.modules())
    return not adapted and numbers <= GUESSED_MAX and any(map(_UNFREEZES.search, _own_sources(model.module)))


def _own_sources(module: nn.Module) -> Iterator[str]:
    """The text of the user's files that lead to `attach`, or define a layer."""
    files = {frame.filename for frame in inspect.stack(0)}
    files |= {getattr(sys.modules.get(type(layer).__module__), "__file__", None) or "" for layer in module.modules()}
    for path in map(Path, files):
        library = {"site-packages", "dist-packages"} & set(path.parts) or path.is_relative_to(Path(__file__).parents[1])
        if not library and path.is_file():
            yield path.read_text(encoding="utf-8", errors="replace")
