"""Imports a user's own code, and describes the exceptions that it raises. It needs no third-party library.

A code reference names the object to import, as `FILE.py:NAME` or `MODULE:NAME`. Importing runs the code. Therefore
references come only from the machine's owner: from the command line, `node.toml` or an experiment file. They never come
from a genesis or from a peer.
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
from p2pnode.system import last_collection
from p2pnode.system.files import exists
from p2pnode.system.start_directory import located
from p2pnode.system.user_files import require_size

CODE_BYTES_MAX = 2**24
"""A Python file that the user names as code may have at most this many bytes, because Python parses it whole."""

INSTALL_REMEDY = "P2PNODE_INSTALL_REMEDY"
"""This variable holds the advice for a missing module where pip cannot install one, as in a container."""

_FILE = ".py"

_SIGNALS = (StopIteration, StopAsyncIteration, CancelledError)
"""These exceptions are control flow to Python, so they do not reach the caller of a generator, coroutine or future."""

_LIBRARIES = (
    *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")),
    str(Path(__file__).parents[1]),
    "<frozen ",
)
"""A file whose name begins with one of these prefixes belongs to Python, a library or p2pnode, and not to the user."""


@contextmanager
def user_code_errors(*, other_process: bool = False) -> Iterator[None]:
    """Turns each exception of the block that would not reach the caller as an error into a UserCodeError.

    StopIteration, CancelledError, SystemExit and similar exceptions silently end a generator, a task or the process,
    and some of them make a future hang. Ordinary exceptions pass unchanged, and so does the KeyboardInterrupt of a
    Ctrl-C.

    Args:
        other_process: true if the exception will be sent to another process. An ordinary exception that cannot be
            copied there then becomes a UserCodeError, too.
    """
    try:
        yield
    except BaseException as error:
        if isinstance(error, KeyboardInterrupt) and _is_interruptible():
            raise
        # Python wraps a StopIteration in a RuntimeError when it passes through a generator.
        if isinstance(error, RuntimeError) and isinstance(error.__cause__, StopIteration):
            error = error.__cause__
        ordinary = isinstance(error, Exception) and not isinstance(error, _SIGNALS)
        if ordinary and not (other_process and not _is_copyable(error)):
            raise
        raise UserCodeError(f"your code raised {describe_error(error)}", remedy="fix it there") from error


def describe_error(error: BaseException) -> str:
    """Returns a description of an exception for a message: its class, its text, where it was raised, and its notes.

    The place is the innermost line in the user's own files, rather than a line of a library that they call. A
    UserCodeError is described by the exception that caused it. This function does not fail even if the exception's own
    `__str__` or `__repr__` does.
    """
    if isinstance(error, UserCodeError) and error.__cause__ is not None:
        error = error.__cause__
    notes = getattr(error, "__notes__", [])
    message = "".join(format_exception_only(error)).strip().removesuffix("\n" + "\n".join(notes))
    return ". ".join([message + place_of(error), *notes])


def place_of(error: BaseException) -> str:
    """Returns where an exception was raised, as the text ", raised in FILE, line N" for the end of a sentence.

    The place is the innermost line of the traceback in the user's own files, or the innermost of all if the traceback
    has none there. The text is empty if the exception has no traceback.
    """
    frames = extract_tb(error.__traceback__)
    own = [frame for frame in frames if is_own_file(frame.filename)]
    return "".join(f", raised in {frame.filename}, line {frame.lineno}" for frame in (own or frames)[-1:])


def install_remedy(module: str) -> str:
    """Returns the remedy for a module that the user's code imports, and that is not installed."""
    return os.environ.get(INSTALL_REMEDY) or f"install {module}"


def is_own_file(name: str) -> bool:
    """Returns whether a source file is the user's own code, and not part of Python, p2pnode or a library."""
    return not name.startswith(_LIBRARIES) and "site-packages" not in name and "dist-packages" not in name


def own_frames() -> list[FrameType]:
    """Returns the frames of the current call stack that run the user's own code, with the innermost frame first."""
    return [frame for frame, _ in walk_stack(sys._getframe()) if is_own_file(frame.f_code.co_filename)]


def script_line() -> str:
    """Returns the file name and number of the innermost running line of the user's own code, such as `train.py:12`.

    It returns "the script" if the call stack has no code of the user.
    """
    return next((f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}" for frame in own_frames()), "the script")


def _is_interruptible() -> bool:
    """Returns whether a Ctrl-C raises KeyboardInterrupt here: in the main thread, under Python's default handler."""
    in_main = threading.current_thread() is threading.main_thread()
    return in_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler


def _is_copyable(error: BaseException) -> bool:
    """Returns whether the exception can be rebuilt from its parts, as it must be when it is sent to another process."""
    try:
        copy.deepcopy(error)
    except Exception:  # The exception's class may raise anything.
        return False
    return True


def is_code_reference(text: str) -> bool:
    """Returns whether a name refers to code (`FILE.py:NAME`, `MODULE:NAME`), and not to a built-in task or attack."""
    return ":" in text


def absolute_reference(text: str) -> str:
    """Returns a reference `FILE.py:NAME` with an absolute path, so that it is valid in any working directory.

    Any other name, such as `MODULE:NAME`, is returned unchanged.
    """
    place, _, name = text.rpartition(":")
    return f"{located(place).resolve()}:{name}" if place.endswith(_FILE) else text


def import_object(text: str, what: str = "task") -> Any:  # noqa: ANN401  any object
    """Imports the file or module of a reference `FILE.py:NAME` or `MODULE:NAME`, and returns its object called NAME.

    The code of each file or module runs only once per process.

    Args:
        text: the reference.
        what: the name of the setting that holds the reference, for error messages.

    Raises:
        ConfigError: if the reference is malformed, the code fails, or it defines no such object.
    """
    place, _, name = text.rpartition(":")
    if not place or not name.isidentifier():
        raise ConfigError(
            f"{what} = {text!r}: not a code reference",
            remedy="write FILE.py:NAME or MODULE:NAME",
            code="user-code.invalid-reference",
        )
    file = located(place) if place.endswith(_FILE) else None
    if file is not None and os.path.isfile(file):  # noqa: PTH113  never raises
        require_size(file, CODE_BYTES_MAX, "name a Python file")
    last_collection.keep()
    try:
        with user_code_errors(), _no_arguments(place):
            module = importlib.import_module(place) if file is None else _run(file.resolve())
    except Exception as error:
        remedy = install_remedy(str(error.name)) if isinstance(error, ModuleNotFoundError) else "fix it"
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
    """Hides the program's command-line arguments in the block, so that imported code that parses them gets defaults.

    Inside the block, `sys.argv` holds only `place`.
    """
    given, sys.argv = sys.argv, [place]
    try:
        yield
    finally:
        sys.argv = given


def package_root(file: Path) -> Path:
    """Returns the parent folder of a file's outermost Python package, or the file's folder if it is in none."""
    return next(folder for folder in file.parents if not exists(folder / "__init__.py"))


@cache
def _run(file: Path) -> ModuleType:
    """Imports a Python file as a module under its own name, once per process, and returns the module.

    The file can import the modules beside it, as under `python FILE`. A file in a package can also import the package's
    other modules, as under `python -m`.
    """
    root = package_root(file)
    name = ".".join(file.relative_to(root).with_suffix("").parts)
    if name in sys.modules:
        # Another module already has this name. The suffix has no dots, because a dot would end the name of a package.
        name += " of " + str(file.parent).replace(".", "_")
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
    """Makes imports inside the block search `folder` first, while the user's `file` is being imported.

    So `import test` finds the user's `test.py` in that folder, and not Python's module of the same name. Modules that
    are already loaded under such names are hidden inside the block. Afterwards they are restored, and the folder is
    searched last.
    """
    beside = {path.stem for path in folder.glob("*.py")} | {path.parent.name for path in folder.glob("*/__init__.py")}
    # The file itself and p2pnode are never hidden, because a second copy of either would have classes of its own.
    beside -= {file.stem, "p2pnode"}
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
    """Returns whether a loaded module can stay in place although the folder has a file of the same name.

    It can stay if it was loaded from this folder, or if it is a part of the interpreter, which no file replaces.
    """
    spec = getattr(module, "__spec__", None)
    if spec is None or spec.origin in ("built-in", "frozen"):
        return True
    return spec.origin is not None and folder in Path(spec.origin).parents
