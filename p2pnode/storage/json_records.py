"""Reads and writes the JSON files of a home that state the version of their format."""

from collections.abc import Mapping
from pathlib import Path

from p2pnode.config.settings import Settings, check
from p2pnode.legacy.formats import Format
from p2pnode.system.files import exists, replace_file, write_all
from p2pnode.system.json_text import dump_json
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_json


def load_json[Record: Settings](
    kind: type[Record], form: Format, path: Path, if_damaged: str, bytes_max: int = RESULTS_BYTES_MAX
) -> Record | None:
    """Returns the file's validated content, or None if the file does not exist.

    Raises:
        ConfigError: The file is unreadable, a later release wrote it, or it is damaged. `if_damaged` is that remedy.
    """
    if not exists(path):
        return None
    return check(kind, form.content(read_json(path, bytes_max, "make it readable", if_damaged), path), path, if_damaged)


def save_json(path: Path, form: Format, content: Mapping[str, object], indent: int | None = None) -> None:
    """Writes the content after the format's version."""
    write_json(path, {"version": form.version, **content}, indent)


def write_json(path: Path, content: Mapping[str, object], indent: int | None = None) -> None:
    """Writes the content atomically and durably."""
    text = dump_json(content, indent=indent) + "\n"
    replace_file(path, lambda fd: write_all(fd, text.encode()))
