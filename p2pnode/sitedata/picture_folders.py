"""Recognizes a folder of pictures, which only the user's own code can read, and shows the way to train on it."""

import os
import shlex
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from p2pnode.findings import Finding, Refusal

ENTRIES_MAX = 2000
"""The files and folders by which a folder is judged. A data set may have millions."""

NO_TABLE = "a table is one CSV, TSV, xlsx or Parquet file"

_SUFFIXES = (
    ".bmp",
    ".dcm",
    ".gif",
    ".jpeg",
    ".jpg",
    ".nii",
    ".nii.gz",
    ".pgm",
    ".png",
    ".ppm",
    ".tif",
    ".tiff",
    ".webp",
)

_SHARE_MIN = 0.75
"""Of the files. A data set also has some others, such as its licence, and a project's folder has some plots."""


def refuse_pictures(folder: Path, cause: str) -> None:
    """Check that a path is no folder of pictures.

    Args:
        cause: why these pictures would not be read.

    Raises:
        Refusal: if it is one.
    """
    files = [entry.name.lower() for entry in islice(_entries(folder), ENTRIES_MAX) if not entry.is_dir()]
    if files and sum(name.endswith(_SUFFIXES) for name in files) >= _SHARE_MIN * len(files):
        remedy = (
            "to train on pictures, save the short task in docs/how-to/pictures.md as pictures.py, and name your "
            f"classes in it. Then name the data by --task pictures.py:task --data-dir {shlex.quote(str(folder))}"
        )
        raise Refusal(Finding("command.pictures", "bad", f"{folder}: a folder of pictures, but {cause}", remedy))


def _entries(folder: Path) -> Iterator[os.DirEntry[str]]:
    """All that is not hidden in a folder and below it, level by level. Nothing for a path that cannot be listed."""
    waiting = deque([str(folder)])
    while waiting:
        with suppress(OSError), os.scandir(waiting.popleft()) as entries:
            for entry in entries:
                if not entry.name.startswith("."):
                    waiting.extend([entry.path] if entry.is_dir() else [])
                    yield entry
