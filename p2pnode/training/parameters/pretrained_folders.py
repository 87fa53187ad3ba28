"""Lists the folders from which transformers may have loaded a model. Uses no network.

A model remembers only the first argument of `from_pretrained`. It keeps neither its revision, nor its subfolder, nor
the working directory. So this module lists all candidates, and its callers choose among them by the weights' values.
"""

import os
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path

_SEARCHED_MAX = 1000
"""The number of folders that are searched below one root. A model's folder may also hold a data set."""


@dataclass(frozen=True)
class Folder:
    """A folder that may hold the files of a pretrained model.

    Attributes:
        path: the root, or a folder below it.
        root: the absolute path of the model's local folder, or of a snapshot in the hub's cache.
        repository: the model's name on the hub; None for a local folder.
    """

    path: Path
    root: Path
    repository: str | None

    @property
    def files(self) -> list[Path]:
        """The safetensors files of all shards and variants."""
        return sorted(self.path.glob("*.safetensors"))

    @property
    def revision(self) -> str | None:
        """The commit of a hub's model, after which the cache names its snapshot."""
        return None if self.repository is None else self.root.name

    def __str__(self) -> str:
        """Names the folder for people at other sites, without this site's paths."""
        root = f"{self.repository} at revision {self.revision}" if self.repository else f"the folder {self.root.name}"
        return root if self.path == self.root else f"{root} (subfolder {self.path.relative_to(self.root).as_posix()})"


def candidate_folders(name_or_path: str) -> list[Folder]:
    """Returns the local folders and the cached snapshots of this name, each followed by its models' subfolders."""
    roots: dict[Path, str | None] = dict.fromkeys(_local_roots(name_or_path))
    roots |= dict.fromkeys(_snapshots(name_or_path), name_or_path)
    return [Folder(path, root, repository) for root, repository in roots.items() for path in _with_subfolders(root)]


def _local_roots(path: str) -> Iterator[Path]:
    """A script may have changed its working directory. The shell's directory and the script's own are candidates."""
    for directory in (os.curdir, os.environ.get("PWD", os.curdir), *sys.path[:1]):
        with suppress(OSError, ValueError):
            if (root := Path(directory, path).absolute()).is_dir():
                yield root


def _snapshots(repository: str) -> Iterator[Path]:
    """Yields the snapshots in the documented layout of the hub's cache, beginning with that of `main`."""
    try:
        default = import_module("huggingface_hub.constants").HF_HUB_CACHE
    except ImportError:
        return
    for cache in filter(None, (os.environ.get("TRANSFORMERS_CACHE"), default)):  # transformers 4 obeys this variable
        cached = Path(cache, f"models--{repository.replace('/', '--')}").absolute()
        snapshots, main = [], None
        with suppress(OSError, ValueError):
            snapshots = sorted((cached / "snapshots").iterdir())
            main = (cached / "refs" / "main").read_text(encoding="utf-8").strip()
        yield from (snapshot for snapshot in snapshots if snapshot.name == main)
        yield from (snapshot for snapshot in snapshots if snapshot.name != main)


def _with_subfolders(root: Path) -> Iterator[Path]:
    """Yields the root, and then the folders below it that have a model's configuration, the nearest first."""
    yield root
    waiting, room = deque([root]), _SEARCHED_MAX
    while waiting and room:
        with suppress(OSError), os.scandir(waiting.popleft()) as entries:
            below = sorted(Path(each) for each in entries if each.is_dir() and not each.name.startswith("."))[:room]
            room -= len(below)
            waiting.extend(below)
            yield from (folder for folder in below if os.path.isfile(folder / "config.json"))  # noqa: PTH113  never raises
