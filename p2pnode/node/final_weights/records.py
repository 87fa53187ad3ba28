"""Reads the versioned JSON files that a node's home keeps about its final model, for the command `export`."""

import json
from pathlib import Path

from pydantic import BaseModel

from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import Format
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_bytes


def load_record[Record: BaseModel](kind: type[Record], form: Format, path: Path, remedy: str) -> Record:
    """Reads a JSON file that states its format's version, and returns its content as a validated instance of `kind`.

    Args:
        kind: the pydantic model of the file's content.
        form: the file's format, with the newest version that this release can read.
        path: the file to read.
        remedy: the advice that the error gives if the file is damaged.

    Raises:
        ConfigError: if the file is unreadable or damaged, or a later release wrote it.
    """
    try:
        content = json.loads(read_bytes(path, RESULTS_BYTES_MAX, "make it readable"))
        form.refuse_newer(content["version"], path)
        return kind.model_validate(content)
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise ConfigError(f"{path}: damaged", remedy=remedy, code="home.damaged-export-record") from error
