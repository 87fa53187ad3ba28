"""Keeps an output from replacing an unrelated file. A path to write to is easily mistaken for one to read.

All code that writes to a path which the user has named calls `require_replaceable` first. It says how its own earlier
output can be recognised, and may replace only that.
"""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError

_HEAD_BYTES, _HEADER_BYTES_MAX = 2**16, 10**8


def require_replaceable(path: Path, is_own: Callable[[Path], object], option: str = "") -> None:
    """Raises `ConfigError` if the path is a file with content for which `is_own` returns no true value.

    A file that `is_own` fails to read or to parse is unrelated. The message begins with the `option`, if there is one.
    """
    try:
        if not path.is_file() or not path.stat().st_size or is_own(path):
            return
    except Exception:
        pass
    raise ConfigError(
        f"{option} {path}: this would overwrite another kind of file".lstrip(),
        remedy="name a new file or folder, or delete that file if you no longer need it",
        code="file.exists",
    )


def head(path: Path) -> bytes:
    """Returns the first bytes of a file, which are enough for a signature or a table's heading."""
    with path.open("rb") as file:
        return file.read(_HEAD_BYTES)


def safetensors_header(path: Path) -> dict[str, Any]:
    """Returns the header of a safetensors file. Unlike the library, it also reads that of a file that was cut off."""
    with path.open("rb") as file:
        length = int.from_bytes(file.read(8), "little")
        return dict(json.loads(file.read(length if length <= _HEADER_BYTES_MAX else 0)))


def is_export(path: Path) -> bool:
    """Returns whether `export` has written this file, as ONNX or as safetensors."""
    is_onnx = head(path)[2:].startswith(b"\x12\x07p2pnode")  # The producer's name follows the version of the format.
    return is_onnx or {"task", "network"} <= safetensors_header(path).get("__metadata__", {}).keys()
