"""Lists the files of runs, and reads what they say about their network. It loads no tensor and runs no user code."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from p2pnode.config.genesis import Genesis
from p2pnode.config.settings import check
from p2pnode.config.site.home import RUN_FILES, Home
from p2pnode.errors import ConfigError, disk_errors
from p2pnode.system.files import UNFINISHED
from p2pnode.system.user_files import RECORD_FILE_BYTES_MAX, RESULTS_BYTES_MAX, read_json

NAMES = Home(Path())
"""Its paths are relative to a home, or to the folder of a run."""

_HASH = re.compile("[0-9a-f]{64}")


def files_in(folder: Path) -> list[Path]:
    """The files that a node wrote for a run, relative to this home or folder of a run."""
    with disk_errors(folder):
        found = (path for name in RUN_FILES for path in (folder / name, *sorted((folder / name).rglob("*"))))
        return [path.relative_to(folder) for path in found if path.is_file() and path.suffix != UNFINISHED]


def genesis_in(file: Path) -> Genesis | None:
    """The genesis in a file, if it has one. Its recipe is not resolved, as that may need the code of a rule."""
    with suppress(ConfigError):
        return check(Genesis, read_json(file, RECORD_FILE_BYTES_MAX, "", ""), file)
    return None


def about(file: Path) -> dict[str, Any]:
    """The metadata of a safetensors file, or the table in a JSON file; empty if it is missing or damaged."""
    with suppress(ConfigError, OSError, SafetensorError):
        if file.suffix != ".safetensors":
            return read_json(file, RESULTS_BYTES_MAX, "", "")
        with safe_open(file, framework="numpy") as opened:
            return opened.metadata() or {}
    return {}


def as_hash(value: object) -> str | None:
    return value if isinstance(value, str) and _HASH.fullmatch(value) else None


def network_of(file: Path) -> str | None:
    """The hash of the network that a file names."""
    return as_hash(about(file).get("network"))


def step_of(file: Path) -> int | None:
    """The completed steps of a checkpoint or a model."""
    step = str(about(file).get("step", ""))
    return int(step) if re.fullmatch("[0-9]{1,19}", step) else None
