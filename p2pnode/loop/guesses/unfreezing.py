"""Decides which frozen parameters the members exchange, so that a script can unfreeze them during the run.

The genesis fixes which parameters are exchanged. While such a parameter is frozen, its updates are zero.

If the script does not give `unfreeze=`, this module guesses by reading the code that can run in the with block. That
code is the block itself, the script's functions that it names, and the script's callbacks. Callbacks are methods named
`on_…`, `training_step` or `__call__`, and functions with a decorator `on`. Comments, and other code before the block,
do not count.
"""

import ast
import inspect
import linecache
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from types import FunctionType, MethodType, ModuleType

from torch import nn

from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import is_own_file, own_frames
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.system.files import exists
from p2pnode.training.parameters.weights import plain_names

type Unfreeze = bool | str | Sequence[str] | None

GUESSED_MAX = 2**25
"""A new network exchanges frozen parameters on a guess only if they have at most this many numbers in all.

A ResNet-50 has fewer, and the base of a language model has more.
"""

_PARTS = {"parameters", "named_parameters", "modules", "named_modules", "children", "named_children", "get_submodule"}

_DEFINED = (type, ModuleType, FunctionType, MethodType)

_FREEZES = ("= False", "=False", "(False")


def candidates(module: nn.Module, unfreeze: Unfreeze) -> list[nn.Parameter]:
    """Returns the module's frozen floating-point parameters that lie in the layers which `unfreeze` names.

    If `unfreeze` names no layers, because it is None or a bool, the result has all frozen floating-point parameters.

    Raises:
        ConfigError: The model has no layer of a given name.
    """
    named = plain_names(dict(module.named_parameters(remove_duplicate=False)))
    if unfreeze is not None and not isinstance(unfreeze, bool):
        layers = [f"{layer}." for layer in ([unfreeze] if isinstance(unfreeze, str) else unfreeze)]
        for layer in layers:
            if not any(f"{name}.".startswith(layer) for name in named):
                raise ConfigError(
                    f"unfreeze: the model has no layer {layer[:-1]!r}",
                    remedy=f"give True, or names of layers such as {next(iter(named)).partition('.')[0]!r}",
                    code="attach.unknown-layer",
                )
        named = {name: each for name, each in named.items() if f"{name}.".startswith(tuple(layers))}
    inside = set(named.values())
    return [
        each
        for each in nn.Module.parameters(module)
        if each in inside and each.is_floating_point() and not each.requires_grad
    ]


def thawed(model: LiveModel, unfreeze: Unfreeze, home: Home, ranks: Ranks) -> AbstractContextManager[None]:
    """Returns a context for the node's start, in which the frozen parameters that the network exchanges are trainable.

    Rank 0 decides for all ranks whether the network exchanges any.
    """
    frozen = candidates(model.module, unfreeze)
    [planned] = ranks.numbers(ranks.leads and _is_planned(model, frozen, unfreeze, home))
    return model.thawed(frozen if planned else [])


def _is_planned(model: LiveModel, frozen: Sequence[nn.Parameter], unfreeze: Unfreeze, home: Home) -> bool:
    """Returns True if the home's network exchanges these frozen parameters.

    If the home has no genesis yet, it returns whether a new network should exchange them. `unfreeze` decides that, or
    else a guess from the script's code.
    """
    if not frozen:
        return False
    numbers = sum(each.numel() for each in frozen)
    if exists(home.genesis):
        # The node reports an invalid home when it starts.
        with suppress(ConfigError):
            agreed = load_genesis(home, NodeConfig.load(home.config)).training.model
            return agreed is not None and model.length < agreed.parameters <= model.length + numbers
        return False
    if unfreeze is not None:
        return bool(unfreeze)
    adapted = any(hasattr(layer, "peft_config") for layer in nn.Module.modules(model.module))
    return not adapted and numbers <= GUESSED_MAX and _is_unfrozen_later(model.module)


def _is_unfrozen_later(module: nn.Module) -> bool:
    """Returns True if the script's source suggests that it will unfreeze a part of the module inside the with block.

    That is so if code that can run in the block turns on `requires_grad` of such a part, or calls a function named
    `unfreeze…`.
    """
    known = [item for frame in own_frames() for item in {**frame.f_globals, **frame.f_locals}.items()]
    files = {frame.f_code.co_filename for frame in own_frames()}
    for each in (*(value for _, value in known), *nn.Module.modules(module)):
        # An object may have no source file, or be a proxy that raises any exception.
        with suppress(Exception):
            files.add(file := inspect.getfile(each if isinstance(each, _DEFINED) else type(each)))
            known += vars(each).items() if is_own_file(file) else ()
    parts = {id(each) for each in (*nn.Module.modules(module), *nn.Module.parameters(module))}
    words = _PARTS | {word for name, _ in module.named_parameters() for word in name.split(".")}
    words |= {name for name, value in known if id(value[0] if type(value) is list and value else value) in parts}
    nodes = list(_reachable({file: _parsed(file) for file in files if is_own_file(file)}))
    while more := set(_aliases(nodes, words)) - words:
        words |= more
    for node in nodes:
        match node:
            case ast.Call(called) if _name(called).startswith("unfreeze"):
                return True
            case ast.Assign([ast.Attribute(owner, "requires_grad")]) | ast.Call(ast.Attribute(owner, "requires_grad_")):
                if _is_part(owner, words) and not ast.unparse(node).rstrip(")").endswith(_FREEZES):
                    return True
    return False


def _aliases(nodes: Sequence[ast.AST], words: set[str]) -> Iterator[str]:
    """Yields the variable names to which these syntax nodes bind parts of the model, by a loop, an assignment or a
    call.

    `words` holds the names that are already known to refer to parts of the model.
    """
    functions = [each for each in nodes if isinstance(each, ast.FunctionDef)]
    for node in nodes:
        match node:
            case ast.For(target, source) | ast.comprehension(target, source) if _words(source) & words:
                yield from _words(target)
            case ast.Assign([ast.Name(name)], source) if _is_part(source, words):
                yield name
            case ast.Call(called, given, keywords):
                for function in (each for each in functions if each.name == _name(called)):
                    names = [each.arg for each in function.args.args if each.arg not in ("self", "cls")]
                    bound = [*zip(names, given, strict=False), *((each.arg or "", each.value) for each in keywords)]
                    yield from (name for name, source in bound if _is_part(source, words))


def _is_part(node: ast.AST, words: set[str]) -> bool:
    """Returns True if an expression refers to layers or parameters of the model, and not to a tensor computed from
    them.

    `words` holds the names that are known to refer to parts of the model.
    """
    called = {_name(each.func) for each in ast.walk(node) if isinstance(each, ast.Call)}
    return bool(_words(node) & words) and called <= {*_PARTS, "getattr", "list"}


def _parsed(file: str) -> ast.Module:
    """Returns the syntax tree of a source file, or an empty tree if the file cannot be parsed."""
    # The file may have been edited since the script started, or may not be Python.
    with suppress(SyntaxError, ValueError):
        return ast.parse("".join(linecache.getlines(file)))
    return ast.parse("")


def _reachable(trees: dict[str, ast.Module]) -> Iterator[ast.AST]:
    """Yields the syntax nodes of the user's code that can run inside the with block of `attach`.

    That code is the block, the functions that it names directly or indirectly, and the functions that a trainer may
    call back. `trees` maps each of the user's files to its syntax tree.
    """
    functions = [node for tree in trees.values() for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
    due: list[ast.AST] = [each for each in functions if each.name.startswith(("on_", "training_step", "__call__"))]
    due += [each for each in functions if any("on" in _words(mark) for mark in each.decorator_list)]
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
    """Returns the statement at this line, followed by the later statements of the function or module that contains
    it.
    """
    around = [
        each for each in ast.walk(tree) if isinstance(each, ast.stmt) and each.lineno <= line <= (each.end_lineno or 0)
    ]
    scope = next((each for each in reversed(around) if isinstance(each, ast.FunctionDef)), tree)
    outer = [each for each in scope.body if not isinstance(each, ast.FunctionDef | ast.ClassDef)]
    later = [each for one in outer for each in ast.walk(one) if isinstance(each, ast.stmt) and each.lineno > line]
    return around[-1:] + later


def _name(node: ast.AST) -> str:
    """Returns the identifier of a syntax node that is a variable or an attribute, and an empty string for any other
    node.
    """
    return getattr(node, "id", "") + getattr(node, "attr", "")


def _words(node: ast.AST) -> set[str]:
    """Returns the names of all variables and attributes that occur in a syntax node."""
    return set(map(_name, ast.walk(node))) - {""}
