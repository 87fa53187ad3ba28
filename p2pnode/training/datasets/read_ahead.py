"""Prefetches batches in the worker processes that a user's `DataLoader` asks for.

The seed fixes the samples of each batch, and the random numbers that reading them draws. So the workers give the same
batches that the node would read itself, and the node takes over if they fail or hang.
"""

import copy
import multiprocessing
import os
import re
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, Subset, get_worker_info

from p2pnode.config.site.home import Home
from p2pnode.training.datasets.batches import Batch, tensors_in
from p2pnode.training.datasets.failed_samples import NOTE_START, sample_notes
from p2pnode.training.datasets.samples import Samples

_RECENT = 2
"""This many batches are kept after use, because the trial before a run reads two that training needs next."""

PATIENCE_S = 10.0
"""The node waits this many seconds for the workers, or three times as long as it needs to read a batch itself."""

START_PATIENCE_S = 60.0
"""It waits so long for the first batch after a `worker_init_fn`, which may load data that the node itself lacks."""

_NO_ROOM = re.compile("shared memory|No space left|Bus error")
"""torch reports a full /dev/shm in these words."""

_Pair = tuple[Batch, Batch]


@dataclass
class _Reader(Dataset[Any]):
    """Each worker process reads from this data set, whose items are whole batches.

    The key of an item is the batch's number, together with the indices of its samples.

    Args:
        noise: a function that returns, for a batch's number, the context that seeds the randomness of reading it.
        home: the node's folder, whose file locks a forked worker must give up, or None.
    """

    samples: Samples
    noise: Callable[[int], AbstractContextManager[None]]
    home: Path | None

    def __getitem__(self, key: tuple[int, list[int]]) -> tuple[Batch, Batch]:
        with self.noise(key[0]):
            return self.samples.take(torch.tensor(key[1], device="cpu"))

    def start(self, worker: int) -> None:
        """Detaches a new worker from the node's signals and locks, and calls the user's `worker_init_fn`."""
        # The inherited wakeup descriptor belongs to the node, which must not receive the worker's signals.
        signal.set_wakeup_fd(-1)
        # The worker ignores Ctrl-C, because the node completes its step before it stops.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        if self.home is not None:
            _release_files(self.home)
        loader = self.samples.loader
        assert loader is not None
        # The user's code expects its own data set in the worker's info, and not this reader.
        object.__setattr__(get_worker_info(), "dataset", loader.dataset)
        if loader.worker_init_fn is not None:
            loader.worker_init_fn(worker)


@dataclass
class _Keys:
    """This sampler yields the number and the sample indices of each batch in range(first, end)."""

    numbers: Callable[[int], Tensor]
    end: int
    first: int = 0

    def __iter__(self) -> Iterator[tuple[int, list[int]]]:
        return ((t, self.numbers(t).tolist()) for t in range(self.first, self.end))


def _start_method() -> str | None:
    """Returns how the workers start if the user's loader does not say so. None means Python's choice.

    On Linux, Python's default is a fork server. Its workers would run the user's script again, and could not get a
    data set that has a lambda or comes from a task's file. Any library may have fixed that default, so only `spawn`
    counts as the script's choice.
    """
    return "fork" if sys.platform == "linux" and multiprocessing.get_start_method(allow_none=True) != "spawn" else None


class ReadAhead:
    """This class prefetches numbered batches in worker processes, on the assumption that they are used in order.

    Args:
        samples: the data, which must come from a `DataLoader` with workers.
        numbers: a function that returns the sample indices of a batch, given the batch's number.
        end: the number of batches. They are numbered from 0.
        noise: a function that returns, for a batch's number, the context that seeds the randomness of reading it. It
            must be picklable on systems where workers are not forked.
        home: the node's folder, whose file locks the workers must give up, or None.
        warn: a function that receives a message if the workers fail, or if they miss a change of the data set.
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
            collate_fn=_shared,
            timeout=given.timeout,
            worker_init_fn=self._reader.start,
            multiprocessing_context=given.multiprocessing_context or _start_method(),
            generator=torch.Generator(),
            prefetch_factor=given.prefetch_factor,
            # The workers are forked only once, before the node has links that they would keep open.
            persistent_workers=True,
        )
        self._batches: Iterator[tuple[Batch, Batch]] = iter(())
        self._next = -1
        self._watched = None if given.persistent_workers else given.dataset
        """This data set is watched for changes of its attributes, which the workers' copies would miss.

        In a plain training loop, workers that are not persistent would copy the data set again in each epoch.
        """
        self._settings = _settings(self._watched)
        self._recent: dict[int, _Pair] = {}
        self._late: Future[str] | None = None
        """This is the request that the workers have not answered in time. They get no other until they have."""
        self._patience_s = PATIENCE_S
        self._start_s = 0.0 if given.worker_init_fn is None else START_PATIENCE_S

    def batch(self, t: int) -> tuple[Batch, Batch]:
        """Returns the features and labels of batch number `t`, as a copy that the caller may change.

        If the workers fail, this process reads the batch and all later ones itself. If they are late, it does so until
        they answer. It gives a warning in both cases.
        """
        if self._loader is None:
            return self._read(t)
        self._report_changes()
        if t not in self._recent and (self._late is None or self._late.done()):
            request, self._late = self._late or self._request(t), None
            patience_s, self._start_s = max(self._patience_s, self._start_s), 0.0
            if not wait([request], patience_s).done:
                self._late = request
            elif failure := request.result():
                return self._take_over(t, failure)
            elif t not in self._recent:  # That was the answer to an earlier request.
                return self.batch(t)
        recent = self._recent
        if (late := self._late) is None or t in recent:
            return copy.deepcopy(recent[t])
        began = time.monotonic()
        try:
            batch = self._read(t)
        except Exception:  # Perhaps only the workers can read, because `worker_init_fn` opens the data.
            wait([late])
            return self.batch(t)
        self._patience_s = max(self._patience_s, 3 * (time.monotonic() - began))
        if not late.done():
            self._warn("data: the workers of its DataLoader do not answer, so the node reads by itself until they do")
        return batch

    def close(self) -> None:
        """Ends the worker processes, also those that hang. This process then reads any further batches itself."""
        hung = self._late is not None and not self._late.done()
        for worker in getattr(self._batches, "_workers", ()):
            if worker.is_alive():
                with suppress(ProcessLookupError):
                    os.kill(worker.pid, signal.SIGCONT)  # torch would wait for ever for a suspended one.
                if hung:
                    worker.terminate()
        self._loader, self._batches, self._late = None, iter(()), None

    def _read(self, t: int) -> _Pair:
        return self._reader[t, self._keys.numbers(t).tolist()]

    def _take_over(self, t: int, failure: str) -> _Pair:
        """Ends the workers after their failure. An error of the data set recurs here, with its own traceback."""
        self.close()
        try:
            batch = self._read(t)
        except Exception as error:
            # Perhaps only the workers can read, because `worker_init_fn` opens the data. Their error is then the cause.
            if not any(failure.endswith(note) and str(error) in failure for note in sample_notes(error)):
                error.add_note(f"Before that, the workers of the DataLoader had failed: {failure}")
            raise
        remedy = ". Remedy: give this machine or container a larger /dev/shm" if _NO_ROOM.search(failure) else ""
        self._warn(f"data: the workers of its DataLoader failed, so the node reads by itself: {failure}{remedy}")
        return batch

    def _request(self, t: int) -> Future[str]:
        """Fetches a batch into `_recent`. The future gives the workers' failure, which is empty if there was none.

        A daemon thread waits for the workers, because torch's own timeout misses a batch that stops halfway. That
        thread also forks them. It has no default GPU, which they would inherit and could not use.
        """
        request = Future[str]()

        def fetch() -> None:
            failure = ""
            try:
                self._from_workers(t)
            except BaseException as error:
                failure = _last_words(error)
                # The error's frames hold the loader's iterator in a reference cycle. A later garbage collection would
                # end its workers only after a timeout of 5 s each, in whichever thread it runs.
                traceback.clear_frames(error.__traceback__)
            request.set_result(failure)

        threading.Thread(target=fetch, name="batches", daemon=True).start()
        return request

    def _report_changes(self) -> None:
        """Warns once if a public attribute of the data set was replaced, since the workers keep their old copy."""
        for name, value in _settings(self._watched).items():
            if self._settings.get(name, value) is not value:
                self._watched = None
                self._warn(
                    f"data: its {name} changed in training, but the workers keep their first copy of the data set. "
                    "Remedy: set num_workers=0, or use p2pnode.attach in your own loop"
                )
                return

    def _from_workers(self, t: int) -> None:
        if t != self._next:
            self._keys.first = t
            self._batches = iter(() if self._loader is None else self._loader)
            _stop_watching(self._batches)
        self._recent = dict([*self._recent.items(), (t, next(self._batches))][-_RECENT:])
        self._next = t + 1


def _last_words(error: BaseException) -> str:
    """Returns the message of a worker's error, and any note that names a sample. torch's text holds a traceback."""
    lines = str(error).strip().splitlines() or [repr(error)]
    return ". ".join(lines[-2:]) if lines[-1].startswith(NOTE_START) else lines[-1]


def _stop_watching(batches: Iterator[Any]) -> None:
    """Takes the workers of an iterator from the list of torch's SIGCHLD handler.

    Any `DataLoader` of the user's installs that handler. It raises the death of a listed worker in the main thread,
    wherever that thread is, and so would end the node. The iterator notices dead workers by itself.
    """
    if getattr(batches, "_worker_pids_set", False):
        torch._C._remove_worker_pids(id(batches))
        batches._worker_pids_set = False  # type: ignore[attr-defined]


def _settings(data: object) -> dict[str, object]:
    """Returns the public attributes of a data set by name, or those of the data set behind a `Subset`."""
    if isinstance(data, Subset):
        return _settings(data.dataset)
    return {name: value for name, value in getattr(data, "__dict__", {}).items() if not name.startswith("_")}


def _shared(batch: Batch) -> Batch:
    """Moves a worker's batch into shared memory, and raises an error if that is full.

    torch would do so in the background thread of a queue, where an error only loses the batch.
    """
    for tensor in tensors_in(batch):
        tensor.share_memory_()  # type: ignore[no-untyped-call]
    return batch


def _release_files(home: Path) -> None:
    """Gives up the locks on the pid file and the journal in the node's folder, which a forked worker inherits.

    Workers outlive a killed node by some seconds, and their locks would keep the node from restarting in that time.
    """
    with Path(os.devnull).open("rb") as nothing:
        for fd in [int(entry.name) for entry in Path("/dev/fd").iterdir()]:
            for locked in (Home(home).pid, Home(home).journal):
                with suppress(OSError):
                    if os.path.samestat(os.fstat(fd), locked.stat()):
                        os.dup2(nothing.fileno(), fd)
