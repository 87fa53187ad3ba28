"""Lists the folders from which transformers may have loaded a model. It downloads nothing.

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
"""The search visits at most this many folders below one root, because a model's folder may also hold a data set."""


@dataclass(frozen=True)
class Folder:
    """Describes a folder on this machine that may hold the files of a pretrained model.

    Attributes:
        path: The folder itself, which is `root` or a folder below it.
        root: The absolute path of the model's local folder, or of a snapshot in the Hugging Face hub's cache.
        repository: The model's name on the hub, or None for a local folder.
    """

    path: Path
    root: Path
    repository: str | None

    @property
    def files(self) -> list[Path]:
        """Returns the sorted paths of the folder's safetensors files, which include all shards and variants."""
        return sorted(self.path.glob("*.safetensors"))

    @property
    def revision(self) -> str | None:
        """Returns the hub's commit hash of this model, which is the name of its cached snapshot, or None if it is
        local.
        """
        return None if self.repository is None else self.root.name

    def __str__(self) -> str:
        """Returns a description of the folder for people at other sites, which does not reveal this site's paths."""
        root = f"{self.repository} at revision {self.revision}" if self.repository else f"the folder {self.root.name}"
        return root if self.path == self.root else f"{root} (subfolder {self.path.relative_to(self.root).as_posix()})"


def candidate_folders(name_or_path: str) -> list[Folder]:
    """Returns all folders from which `from_pretrained(name_or_path)` may have loaded a model on this machine.

    The local folders of that path come first, and then the snapshots in the hub's cache. Each is followed by its
    subfolders that hold a model's configuration.
    """
    roots: dict[Path, str | None] = dict.fromkeys(_local_roots(name_or_path))
    roots |= dict.fromkeys(_snapshots(name_or_path), name_or_path)
    return [Folder(path, root, repository) for root, repository in roots.items() for path in _with_subfolders(root)]


def _local_roots(path: str) -> Iterator[Path]:
    """Yields each existing folder that the path may mean, as an absolute path.

    A script may have changed its working directory. So a relative path is tried in the present directory, in the
    shell's directory and in the script's own directory.
    """
    for directory in (os.curdir, os.environ.get("PWD", os.curdir), *sys.path[:1]):
        with suppress(OSError, ValueError):
            if (root := Path(directory, path).absolute()).is_dir():
                yield root


def _snapshots(repository: str) -> Iterator[Path]:
    """Yields the folders of the repository's snapshots in the Hugging Face hub's cache, beginning with that of `main`.

    It relies on the documented layout of the cache.
    """
    try:
        default = import_module("huggingface_hub.constants").HF_HUB_CACHE
    except ImportError:
        return
    # Version 4 of transformers obeys the variable TRANSFORMERS_CACHE.
    for cache in filter(None, (os.environ.get("TRANSFORMERS_CACHE"), default)):
        cached = Path(cache, f"models--{repository.replace('/', '--')}").absolute()
        snapshots, main = [], None
        with suppress(OSError, ValueError):
            snapshots = sorted((cached / "snapshots").iterdir())
            main = (cached / "refs" / "main").read_text(encoding="utf-8").strip()
        yield from (snapshot for snapshot in snapshots if snapshot.name == main)
        yield from (snapshot for snapshot in snapshots if snapshot.name != main)


def _with_subfolders(root: Path) -> Iterator[Path]:
    """Yields the root, and then the folders below it that hold a model's `config.json`, the shallowest first."""
    yield root
    waiting, room = deque([root]), _SEARCHED_MAX
    while waiting and room:
        with suppress(OSError), os.scandir(waiting.popleft()) as entries:
            below = sorted(Path(each) for each in entries if each.is_dir() and not each.name.startswith("."))[:room]
            room -= len(below)
            waiting.extend(below)
            yield from (folder for folder in below if os.path.isfile(folder / "config.json"))  # noqa: PTH113  never raises
