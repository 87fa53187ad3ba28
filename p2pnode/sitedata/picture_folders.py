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

_ENTRIES_PER_FOLDER_MAX = 200
"""This leaves room to look into the subfolders, of which there may be one for each patient."""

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


def refuse_pictures(path: Path, cause: str) -> None:
    """Check that a path is neither a picture nor a folder of pictures.

    Args:
        cause: why these pictures would not be read.

    Raises:
        Refusal: if it is one.
    """
    if _is_picture(path.name) and os.path.isfile(path):  # noqa: PTH113  never raises
        what, folder = "a picture", "FOLDER"
    elif _has_mostly_pictures(path):
        what, folder = "a folder of pictures", shlex.quote(str(path))
    else:
        return
    remedy = (
        "to train on pictures, copy pictures.py from the folder examples of p2pnode's repository, and name your "
        f"classes in it. Then name the data by --task pictures.py:task --data-dir {folder}"
    )
    raise Refusal(Finding("command.pictures", "bad", f"{path}: {what}, but {cause}", remedy))


def _is_picture(name: str) -> bool:
    return name.lower().endswith(_SUFFIXES)


def _has_mostly_pictures(folder: Path) -> bool:
    files = [entry.name for entry in islice(_entries(folder), ENTRIES_MAX) if not entry.is_dir()]
    return bool(files) and sum(map(_is_picture, files)) >= _SHARE_MIN * len(files)


def _entries(folder: Path) -> Iterator[os.DirEntry[str]]:
    """Yields visible entries of a folder and below it, level by level. A path that cannot be listed has none."""
    waiting = deque([str(folder)])
    while waiting:
        with suppress(OSError), os.scandir(waiting.popleft()) as entries:
            visible = (entry for entry in entries if not entry.name.startswith("."))
            for entry in islice(visible, _ENTRIES_PER_FOLDER_MAX):
                if entry.is_dir():
                    waiting.append(entry.path)
                yield entry
