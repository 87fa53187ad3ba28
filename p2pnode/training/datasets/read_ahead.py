"""Reads batches ahead in the worker processes that a user's `DataLoader` asks for.

The seed fixes the samples of each batch and what reading them draws. So workers give the batches that the node would
read itself, and the node takes over if they fail.
"""

import copy
import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import thread
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, Subset, get_worker_info

from p2pnode.config.site.home import Home
from p2pnode.training.datasets.batches import Batch
from p2pnode.training.datasets.samples import Samples

_RECENT = 2
"""Batches kept after use: a rehearsal reads two that the training needs next."""


@dataclass
class _Reader(Dataset[Any]):
    """What a worker runs."""

    samples: Samples
    noise: Callable[[int], AbstractContextManager[None]]
    home: Path | None

    def __getitem__(self, key: tuple[int, list[int]]) -> tuple[Batch, Batch]:
        with self.noise(key[0]):
            return self.samples.take(torch.tensor(key[1]))

    def start(self, worker: int) -> None:
        signal.set_wakeup_fd(-1)  # the node's
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the node completes its step first
        # Forked from a pool's thread, it would join itself at its end, and fail. Later Pythons clear this themselves.
        getattr(thread, "_threads_queues", {}).clear()
        if self.home is not None:
            _release_files(self.home)
        loader = self.samples.loader
        assert loader is not None
        object.__setattr__(get_worker_info(), "dataset", loader.dataset)  # as the user's code expects
        if loader.worker_init_fn is not None:
            loader.worker_init_fn(worker)


@dataclass
class _Keys:
    numbers: Callable[[int], Tensor]
    end: int
    first: int = 0

    def __iter__(self) -> Iterator[tuple[int, list[int]]]:
        return ((t, self.numbers(t).tolist()) for t in range(self.first, self.end))


class ReadAhead:
    """Numbered batches. They are ready if they are asked for in order.

    Args:
        samples: of a `DataLoader` with workers.
        numbers: batch → its samples, for batches below `end`.
        noise: batch → seeds what reading it draws. Where workers are not forked, it must be picklable.
        home: the node's folder.
        warn: receives why the workers are not used.
    """

    def __init__(
        self,
        samples: Samples,
        numbers: Callable[[int], Tensor],
        end: int,
        noise: Callable[[int], AbstractContextManager[None]],
        home: Path | None,
        warn: Callable[[str], None],
    ) -> None:
        given = samples.loader
        assert given is not None
        self._reader, self._keys, self._warn = _Reader(samples, noise, home), _Keys(numbers, end), warn
        self._loader: DataLoader[Any] | None = DataLoader(
            self._reader,
            batch_size=None,
            sampler=self._keys,
            num_workers=given.num_workers,
            collate_fn=_unchanged,
            timeout=given.timeout,
            worker_init_fn=self._reader.start,
            multiprocessing_context=given.multiprocessing_context,
            generator=torch.Generator(),
            prefetch_factor=given.prefetch_factor,
            persistent_workers=True,  # forked once, before the node has links that they would keep open
        )
        self._batches: Iterator[tuple[Batch, Batch]] = iter(())
        self._next = -1
        self._watched = None if given.persistent_workers else given.dataset
        """A plain loop's workers would copy it again in each epoch."""
        self._settings = _settings(self._watched)
        self._recent: dict[int, tuple[Batch, Batch]] = {}

    def batch(self, t: int) -> tuple[Batch, Batch]:
        """Features and labels of batch t, owned by the caller."""
        failure = ""
        if self._loader is not None:
            self._report_changes()
            try:
                return copy.deepcopy(self._from_workers(self._loader, t))
            except Exception as error:  # an error of the data set is raised again below, with its own traceback
                failure = repr(error)
                self.close()
        batch = self._reader[t, self._keys.numbers(t).tolist()]
        if failure:
            self._warn(f"data: the workers of its DataLoader failed, so the node reads by itself: {failure}")
        return batch

    def close(self) -> None:
        """End the workers."""
        self._loader, self._batches = None, iter(())

    def _report_changes(self) -> None:
        for name, value in _settings(self._watched).items():
            if self._settings.get(name, value) is not value:
                self._watched = None
                self._warn(
                    f"data: its {name} changed in training, but the workers keep their first copy of the data set. "
                    "Remedy: set num_workers=0, or use p2pnode.attach in your own loop"
                )
                return

    def _from_workers(self, loader: DataLoader[Any], t: int) -> tuple[Batch, Batch]:
        if t not in self._recent:
            if t != self._next:
                self._keys.first = t
                self._batches = iter(loader)
            self._recent[t], self._next = next(self._batches), t + 1
            if len(self._recent) > _RECENT:
                del self._recent[next(iter(self._recent))]
        return self._recent[t]


def _settings(data: object) -> dict[str, object]:
    """The public attributes of a data set, also within a `Subset`."""
    if isinstance(data, Subset):
        return _settings(data.dataset)
    return {name: value for name, value in getattr(data, "__dict__", {}).items() if not name.startswith("_")}


def _unchanged(batch: Batch) -> Batch:
    return batch


def _release_files(home: Path) -> None:
    """Give up the node's locks, which a fork inherits. Workers outlive a killed node by seconds."""
    with Path(os.devnull).open("rb") as nothing:
        for fd in [int(entry.name) for entry in Path("/dev/fd").iterdir()]:
            for locked in (Home(home).pid, Home(home).journal):
                with suppress(OSError):
                    if os.path.samestat(os.fstat(fd), locked.stat()):
                        os.dup2(nothing.fileno(), fd)
