"""Reads the TOML files that people write. An error quotes the wrong line, and says what to write instead."""

from collections.abc import Callable, Sequence
from pathlib import Path
from traceback import walk_tb
from typing import Any, TypeVar

from p2pnode.config.settings.mistakes import Rejected, within
from p2pnode.extensions.user_code import is_own_file
from p2pnode.system.user_files import SETTINGS_BYTES_MAX, parse_toml, read_text

_Result = TypeVar("_Result")


def read_settings(
    path: Path, remedy: str, build: Callable[[dict[str, Any]], _Result], keys: Sequence[tuple[str, ...]]
) -> _Result:
    """Returns what `build` makes of the values in a TOML file.

    Args:
        remedy: the advice if the file cannot be read.
        build: checks the values, and raises a `ConfigError` for wrong ones. It may be called several times.
        keys: all keys that such a file can have.

    Raises:
        ConfigError: with the code of the error that the parser or `build` has raised.
    """
    text, values = read_text(path, SETTINGS_BYTES_MAX, remedy), None
    try:
        with within(()):
            return build(values := parse_toml(text, path))
    except Rejected as rejected:
        from p2pnode.config.settings.toml_errors import TypedFile  # A node with a correct file never loads it.

        file = TypedFile(path, text, build, keys)
        error = file.explain_syntax(rejected.error) if values is None else file.explain(rejected)
        # A traceback of any other cause would show the values, secrets included.
        raise error from _raised_by_user(rejected.error.__cause__)


def _raised_by_user(cause: BaseException | None) -> BaseException | None:
    """Returns the first exception in a chain of causes that has passed through the user's own code."""
    if cause is None or any(is_own_file(frame.f_code.co_filename) for frame, _ in walk_tb(cause.__traceback__)):
        return cause
    return _raised_by_user(cause.__cause__)
