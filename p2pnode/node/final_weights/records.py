"""Reads what a home keeps for `export`."""

import json
from pathlib import Path
from typing import TypeVar

from pydantic import BaseModel

from p2pnode.errors import ConfigError
from p2pnode.system.formats import Format
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_bytes

Record = TypeVar("Record", bound=BaseModel)


def load_record(kind: type[Record], form: Format, path: Path, remedy: str) -> Record:
    """The content of a JSON file that states its version.

    Raises:
        ConfigError: if the file is damaged, or of a newer release.
    """
    try:
        content = json.loads(read_bytes(path, RESULTS_BYTES_MAX, "make it readable"))
        form.refuse_newer(content["version"], path)
        return kind.model_validate(content)
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise ConfigError(f"{path}: damaged", remedy=remedy, code="home.damaged-export-record") from error
