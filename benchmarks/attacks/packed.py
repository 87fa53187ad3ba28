"""Loads a built-in task whose data files may be compressed with xz."""

import lzma
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pnode.training.tasks.task import Task
from p2pnode.training.tasks.user_task import load_task


@contextmanager
def unpacked(data_dir: Path) -> Iterator[Path]:
    """Yields the folder. If it has files that end in `.xz`, it yields a temporary one with unpacked copies of them."""
    if not (packed := list(data_dir.glob("*.xz"))):
        yield data_dir
        return
    with TemporaryDirectory(prefix="p2pnode-") as folder:
        for file in packed:
            Path(folder, file.stem).write_bytes(lzma.decompress(file.read_bytes()))
        yield Path(folder)


@cache
def load_unpacked(name: str, data_dir: Path | None) -> Task:
    """Returns the task, with its data from the `unpacked` folder."""
    if data_dir is None:
        return load_task(name, None)
    with unpacked(data_dir) as folder:
        return load_task(name, folder)
