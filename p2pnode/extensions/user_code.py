"""Imports a user's own code, named `FILE.py:NAME` or `MODULE:NAME`. Standard library only.

Importing runs the code. So such names come only from the machine's owner: the command line, `node.toml` or an
experiment file. They never come from a genesis or a peer.
"""

import copy
import importlib
import importlib.util
import os
import signal
import sys
import sysconfig
import threading
from collections.abc import Iterator
from concurrent.futures import CancelledError
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from traceback import extract_tb, format_exception_only, walk_stack
from types import FrameType, ModuleType
from typing import Any

from p2pnode.errors import ConfigError, UserCodeError
from p2pnode.system.user_files import require_size

CODE_BYTES_MAX = 2**24
"""A file that is named as code. Python reads and parses it whole."""

_FILE = ".py"

_SIGNALS = (StopIteration, StopAsyncIteration, CancelledError)
"""Exceptions that do not arrive at the caller of a generator, coroutine or future."""

_LIBRARIES = (
    *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")),
    str(Path(__file__).parents[1]),
    "<frozen ",
)
"""Begin the names of files that are not the user's own."""


@contextmanager
def user_code_errors(*, other_process: bool = False) -> Iterator[None]:
    """Raise UserCodeError for each exception in the block that would not arrive at the caller as an error.

    StopIteration, CancelledError, SystemExit and their like end a generator, a task or the process, and some of them
    hang a future. Ctrl-C remains KeyboardInterrupt.

    Args:
        other_process: whether the caller is one, so that the exception must survive the way there.
    """
    try:
        yield
    except BaseException as error:
        if isinstance(error, KeyboardInterrupt) and _is_interruptible():
            raise
        if isinstance(error, RuntimeError) and isinstance(error.__cause__, StopIteration):  # it passed a generator
            error = error.__cause__
        ordinary = isinstance(error, Exception) and not isinstance(error, _SIGNALS)
        if ordinary and not (other_process and not _is_copyable(error)):
            raise
        raise UserCodeError(f"your code raised {describe_error(error)}", remedy="fix it there") from error


def describe_error(error: BaseException) -> str:
    """The exception's class, message, line and notes. Never fails, as the exception's own `__repr__` may.

    The line is the last one in the user's own files, not that of a library that they call.
    """
    if isinstance(error, UserCodeError) and error.__cause__ is not None:
        error = error.__cause__
    notes = getattr(error, "__notes__", [])
    message = "".join(format_exception_only(error)).strip().removesuffix("\n" + "\n".join(notes))
    return ". ".join([message + place_of(error), *notes])


def place_of(error: BaseException) -> str:
    """Where an exception was raised, as the end of a sentence; see `describe_error`."""
    frames = extract_tb(error.__traceback__)
    own = [frame for frame in frames if is_own_file(frame.filename)]
    return "".join(f", raised in {frame.filename}, line {frame.lineno}" for frame in (own or frames)[-1:])


def is_own_file(name: str) -> bool:
    """Whether code with this file name is the user's, not that of p2pnode or a library."""
    return not name.startswith(_LIBRARIES) and "site-packages" not in name and "dist-packages" not in name


def own_frames() -> list[FrameType]:
    """The running calls of the user's code, the innermost first."""
    return [frame for frame, _ in walk_stack(sys._getframe()) if is_own_file(frame.f_code.co_filename)]


def script_line() -> str:
    """`train.py:12`: the innermost line of the user's code that is running."""
    return next((f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}" for frame in own_frames()), "the script")


def _is_interruptible() -> bool:
    """Whether Ctrl-C raises KeyboardInterrupt in this thread."""
    in_main = threading.current_thread() is threading.main_thread()
    return in_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler


def _is_copyable(error: BaseException) -> bool:
    """Whether the exception can be made again from its parts, as another process does."""
    try:
        copy.deepcopy(error)
    except Exception:  # whatever its class raises
        return False
    return True


def is_code_reference(text: str) -> bool:
    """Whether a name refers to code, and not to a built-in task or attack."""
    return ":" in text


def absolute_reference(text: str) -> str:
    """The same name, valid in any working directory."""
    place, _, name = text.rpartition(":")
    return f"{Path(place).resolve()}:{name}" if place.endswith(_FILE) else text


def import_object(text: str, what: str = "task") -> Any:  # noqa: ANN401  any object
    """Run the named code, once per process, and return the object.

    Args:
        what: the setting that holds the name, for error messages.

    Raises:
        ConfigError: if the code fails or defines no such object.
    """
    place, _, name = text.rpartition(":")
    if not place or not name.isidentifier():
        raise ConfigError(
            f"{what} = {text!r}: not a code reference",
            remedy="write FILE.py:NAME or MODULE:NAME",
            code="user-code.invalid-reference",
        )
    if place.endswith(_FILE) and os.path.isfile(place):  # noqa: PTH113  never raises
        require_size(Path(place), CODE_BYTES_MAX, "name a Python file")
    try:
        with user_code_errors(), _no_arguments(place):
            module = _run(Path(place).resolve()) if place.endswith(_FILE) else importlib.import_module(place)
    except Exception as error:
        remedy = f"install {error.name}" if isinstance(error, ModuleNotFoundError) else "fix it"
        raise ConfigError(
            f"{what} = {text!r}: {place} fails: {describe_error(error)}",
            remedy=remedy,
            code="user-code.import-failed",
        ) from error
    if not hasattr(module, name):
        raise ConfigError(
            f"{what} = {text!r}: {place} has no {name}",
            remedy="name an object that it defines",
            code="user-code.name-not-found",
        )
    return getattr(module, name)


@contextmanager
def _no_arguments(place: str) -> Iterator[None]:
    """Hide the program's arguments inside: code that parses its command line gets its defaults."""
    given, sys.argv = sys.argv, [place]
    try:
        yield
    finally:
        sys.argv = given


def package_root(file: Path) -> Path:
    """The folder that holds the file's outermost package, or the file itself."""
    return next(folder for folder in file.parents if not (folder / "__init__.py").exists())


@cache
def _run(file: Path) -> ModuleType:
    """Import a file under its own name, with the modules beside it as `python FILE` finds them.

    In a package it may also import the package's other modules, as under `python -m`.
    """
    root = package_root(file)
    name = ".".join(file.relative_to(root).with_suffix("").parts)
    if name in sys.modules:
        name += " of " + str(file.parent).replace(".", "_")  # a dot would end the package's name
    spec = importlib.util.spec_from_file_location(name, file)
    assert spec is not None, "its name ends in .py"
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    try:
        with _folder_first(root, file), _folder_first(file.parent, file):
            spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module


@contextmanager
def _folder_first(folder: Path, file: Path) -> Iterator[None]:
    """Search a folder of the file first inside, so that `import test` means the file beside it, not Python's module.

    Afterwards the folder is searched last, and the program has its own modules back.
    """
    beside = {path.stem for path in folder.glob("*.py")} | {path.parent.name for path in folder.glob("*/__init__.py")}
    beside -= {file.stem, "p2pnode"}  # a second copy of either would have classes of its own
    replaced = {name for name in beside & sys.modules.keys() if not _belongs_to(sys.modules[name], folder)}
    hidden = {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] in replaced}
    sys.path.insert(0, str(folder))
    try:
        yield
    finally:
        sys.path.remove(str(folder))
        if str(folder) not in sys.path:
            sys.path.append(str(folder))
        for name in [name for name in sys.modules if name.partition(".")[0] in replaced]:
            del sys.modules[name]
        sys.modules.update(hidden)


def _belongs_to(module: ModuleType, folder: Path) -> bool:
    """Whether the folder's file would not replace this module: it is that file, or a part of the interpreter."""
    spec = getattr(module, "__spec__", None)
    if spec is None or spec.origin in ("built-in", "frozen"):
        return True
    return spec.origin is not None and folder in Path(spec.origin).parents
