"""Reads and amends the JSON files that a node's home keeps about its final model."""

import json
from collections.abc import Collection
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import Format
from p2pnode.monitoring.log import code_of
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


def drop_verdicts(result: dict[str, Any], kinds: Collection[str]) -> list[str]:
    """Removes these verdicts and their findings from a stored result, and returns the kinds of those that stay."""
    codes = [code_of("verdict", kind) for kind in kinds]
    result["verdicts"] = [one for one in result.get("verdicts", ()) if one["kind"] not in kinds]
    result["findings"] = [one for one in result.get("findings", ()) if one["code"] not in codes]
    return [one["kind"] for one in result["verdicts"]]
