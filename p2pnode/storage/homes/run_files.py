"""This module lists the files of a home's runs, and reads from a file to which network and step it belongs.

It loads no tensor, and runs no code of the user.
"""

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from p2pnode.config.genesis import Genesis
from p2pnode.config.settings import check
from p2pnode.config.site.home import RUN_FILES, Home
from p2pnode.errors import ConfigError, disk_errors
from p2pnode.system.files import UNFINISHED, is_file
from p2pnode.system.user_files import RECORD_FILE_BYTES_MAX, RESULTS_BYTES_MAX, read_json

NAMES = Home(Path())
"""This Home has an empty path, so its attributes are the names of files relative to a home or to a run's folder."""

_HASH = re.compile("[0-9a-f]{64}")


def files_in(folder: Path) -> list[Path]:
    """Return the files in `folder` that a node wrote for a run, such as its checkpoint, as paths relative to `folder`.

    The folder is a home, or the folder of one of its runs. The temporary files of unfinished writes are left out.
    """
    with disk_errors(folder):
        found = (path for name in RUN_FILES for path in (folder / name, *sorted((folder / name).rglob("*"))))
        return [path.relative_to(folder) for path in found if is_file(path) and path.suffix != UNFINISHED]


def genesis_in(file: Path) -> Genesis | None:
    """Return the genesis in a file, or None if the file is missing or holds no valid genesis.

    The genesis' recipe is not resolved, because that may need the code of a user's aggregation rule.
    """
    with suppress(ConfigError):
        return check(Genesis, read_json(file, RECORD_FILE_BYTES_MAX, "", ""), file)
    return None


def about(file: Path) -> dict[str, Any]:
    """Return the metadata of a safetensors file, or the object in a JSON file. A missing or damaged file gives `{}`."""
    with suppress(ConfigError, OSError, SafetensorError):
        if file.suffix != ".safetensors":
            return read_json(file, RESULTS_BYTES_MAX, "", "")
        with safe_open(file, framework="numpy") as opened:
            return opened.metadata() or {}
    return {}


def network_of(file: Path) -> str | None:
    """Return the hexadecimal hash of the network that a safetensors or JSON file names, or None if it names none."""
    network = about(file).get("network")
    return network if isinstance(network, str) and _HASH.fullmatch(network) else None


def step_of(file: Path) -> int | None:
    """Return the number of completed steps that a checkpoint or a model file states, or None if it states none."""
    step = str(about(file).get("step", ""))
    return int(step) if re.fullmatch("[0-9]{1,19}", step) else None
