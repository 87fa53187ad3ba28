"""Decides which frozen parameters the members exchange, so that a script can unfreeze them during the run.

The genesis fixes the exchanged parameters. While one of them is frozen, its updates are zero.
"""

import ast
import inspect
import linecache
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from typing import TypeAlias

from torch import nn

from p2pnode.config.home import Home, load_genesis
from p2pnode.config.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.loop.live_model import LiveModel
from p2pnode.loop.ranks import Ranks
from p2pnode.training.weights import plain_names
from p2pnode.user_code import is_own_file, own_frames

Unfreeze: TypeAlias = bool | str | Sequence[str] | None

GUESSED_MAX = 2**25
"""Frozen numbers that a new network exchanges on a guess. A ResNet-50 has fewer, a language model's base more."""

_PARTS = {"parameters", "named_parameters", "modules", "named_modules", "children", "named_children"}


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


def thawed(model: LiveModel, unfreeze: Unfreeze, home: Home, ranks: Ranks) -> AbstractContextManager[None]:
    """Surrounds the node's start. Inside, all parameters that the network exchanges are trainable."""
    frozen = candidates(model.module, unfreeze)
    [planned] = ranks.numbers(ranks.leads and _is_planned(model, frozen, unfreeze, home))
    return model.thawed(frozen if planned else [])


def _is_planned(model: LiveModel, frozen: Sequence[nn.Parameter], unfreeze: Unfreeze, home: Home) -> bool:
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
    return not adapted and numbers <= GUESSED_MAX and _is_unfrozen_later(model.module)


def _is_unfrozen_later(module: nn.Module) -> bool:
    """Whether code that can run in the block turns on `requires_grad` of a part of the model, or calls `unfreeze…`."""
    known = {name: value for frame in own_frames() for name, value in {**frame.f_globals, **frame.f_locals}.items()}
    parts = {id(each) for each in (*module.modules(), *module.parameters())}
    words = _PARTS | {word for name, _ in module.named_parameters() for word in name.split(".")}
    for name, value in known.items():
        words |= {name} if id(value[0] if type(value) is list and value else value) in parts else set()
    nodes = list(_reachable([*known.values(), *map(type, module.modules())]))
    for node in nodes:  # outer loops come first
        if isinstance(node, ast.For | ast.comprehension) and _words(node.iter) & words:
            words |= _words(node.target)
    for node in nodes:
        match node:
            case ast.Call(ast.Name(name) | ast.Attribute(attr=name)) if name.startswith("unfreeze"):
                return True
            case ast.Assign([ast.Attribute(owner, "requires_grad")]) | ast.Call(
                ast.Attribute(owner, "requires_grad_")
            ) if _words(owner) & words and not any(isinstance(each, ast.Call) for each in ast.walk(owner)):
                if not ast.unparse(node).rstrip(")").endswith(("= False", "=False", "(False")):
                    return True
    return False


def _reachable(objects: Sequence[object]) -> Iterator[ast.AST]:
    """The block, the user's functions that it names, and the methods that a trainer calls back."""
    files = {frame.f_code.co_filename for frame in own_frames()}
    for each in objects:
        with suppress(TypeError, OSError):  # it has no source
            files.add(inspect.getfile(each))  # type: ignore[arg-type]
    trees = {file: ast.parse("".join(linecache.getlines(file))) for file in files if is_own_file(file)}
    functions = [node for tree in trees.values() for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
    due: list[ast.AST] = [each for each in functions if each.name.startswith(("on_", "training_step"))]
    for frame in own_frames():
        later = _from_line(trees[frame.f_code.co_filename], frame.f_lineno)
        block = later[0].body if later and isinstance(later[0], ast.With) else None
        due += block or later
        if block and not frame.f_code.co_flags & inspect.CO_GENERATOR:
            break
    while due:
        yield from ast.walk(node := due.pop())
        named = _words(node)
        due += [each for each in functions if each.name in named]
        functions = [each for each in functions if each.name not in named]


def _from_line(tree: ast.Module, line: int) -> list[ast.stmt]:
    """The statement at this line and the later ones, of the function or module that contains it."""
    around = [
        each for each in ast.walk(tree) if isinstance(each, ast.stmt) and each.lineno <= line <= (each.end_lineno or 0)
    ]
    scope = next((each for each in reversed(around) if isinstance(each, ast.FunctionDef)), tree)
    outer = [each for each in scope.body if not isinstance(each, ast.FunctionDef | ast.ClassDef)]
    later = [each for one in outer for each in ast.walk(one) if isinstance(each, ast.stmt) and each.lineno > line]
    return around[-1:] + later


def _words(node: ast.AST) -> set[str]:
    return {getattr(each, "id", "") + getattr(each, "attr", "") for each in ast.walk(node)} - {""}
