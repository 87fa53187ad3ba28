"""Writes a node's training loss, all sites' scores and its seconds by phase for TensorBoard (extra `tensorboard`)."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from p2pnode.errors import ConfigError, P2PNodeError, disk_errors
from p2pnode.monitoring.log import Log
from p2pnode.outputs.history import HistoryJson
from p2pnode.outputs.status import StatusJson
from p2pnode.system.outlet import Outlet

_WRITE_EVERY_S = 1.0
"""This many seconds pass between two points. A point also needs a new step."""

_POINTS_MAX = 10_000
"""The points of a longer run are spread evenly over its steps, so that its files stay below about 10 MB."""

_BACKLOG_MAX = 64
"""At most this many points wait for a folder that stalls."""

_LAST_POINT_S = 5.0
"""A node that ends waits this many seconds for its last point to be written."""


def require_tensorboard() -> None:
    """Check that the library is installed.

    Raises:
        ConfigError: if it is not.
    """
    if find_spec("tensorboard") is None:
        raise ConfigError(
            "--tensorboard: the library is not installed",
            remedy="pip install 'p2pnode[tensorboard]'",
            code="tensorboard.not-installed",
        )


def folder_of_run(folder: str | Path | None, left_out: str | None) -> Path | None:
    """Returns the folder for a run's files, or None without one. A run that leaves a site out has a subfolder."""
    return Path(folder, f"without-{left_out}" if left_out else "") if folder else None


def _points(history: HistoryJson) -> Iterator[tuple[str, float | None, int]]:
    """Yields the tag, the value and the step of each training loss and shared score, each curve in its order."""
    for one in history["steps"]:
        yield "train/loss", one["loss"], one["step"] + 1
    scores = history["scores"]
    for entry in filter(None, (*scores["rounds"], scores["final"]) if scores else ()):
        for name, score in entry["sites"].items():
            yield f"sites/{name}/loss", score["loss"], entry["round"]
            yield f"sites/{name}/accuracy", score["metrics"].get("accuracy"), entry["round"]


class Scalars:
    """Writes the scalars of one node to `folder/name`.

    Raises:
        ConfigError: if the library is not installed.
        DiskError: if the folder cannot be written.
    """

    def __init__(self, folder: Path, name: str) -> None:
        require_tensorboard()
        from torch.utils.tensorboard import SummaryWriter  # slow to load, and optional

        self._ends: dict[str, int] = {}
        self._folder = folder / name
        with disk_errors(self._folder):
            self._writer = SummaryWriter(str(self._folder))
        self._step = -1
        self._score: tuple[object, ...] = ()

    def note(self, status: StatusJson, *, last: bool = False) -> None:
        """Writes what is new in a status. A score stands at the step of its model; that of a kept model stands apart.

        Raises:
            DiskError: if the disk is full.
        """
        step, steps, scored = status["step"], status["steps"], status["evaluated_step"]
        is_spaced = steps > _POINTS_MAX and self._step >= 0 and not last
        if step < self._step + is_spaced * steps / _POINTS_MAX:
            return
        points: list[tuple[str, float | None, int | None]] = []
        if step > self._step:
            points += [(f"seconds/{phase}", seconds, step) for phase, seconds in status["phases"].items()]
        group = "kept" if status["is_kept"] else "test"
        if (score := (group, scored, status["accuracy"], status["loss"])) != self._score:
            points += [(f"{group}/accuracy", status["accuracy"], scored), (f"{group}/loss", status["loss"], scored)]
        self._step, self._score = step, score
        with disk_errors(self._folder):
            for tag, value, at in points:
                if value is not None:
                    self._writer.add_scalar(tag, value, at)
            self._writer.flush()

    def note_curves(self, history: HistoryJson, first: int, steps: int) -> None:
        """Continues each curve from the step `first` on, in a run of so many `steps`. Raises as `note` does."""
        with disk_errors(self._folder):
            for tag, value, step in _points(history):
                gap = 1 if step == steps else max(1, steps / _POINTS_MAX)
                if value is not None and step >= (self._ends[tag] + gap if tag in self._ends else first):
                    self._ends[tag] = step
                    self._writer.add_scalar(tag, value, step)
            self._writer.flush()

    def close(self) -> None:
        with disk_errors(self._folder):
            self._writer.close()


@asynccontextmanager
async def writing_metrics(
    status: Callable[[], StatusJson], name: str, log: Log, folder: Path | None, history: Callable[[int], HistoryJson]
) -> AsyncIterator[None]:
    """Writes a node's status at intervals inside the block, and once more at its end. Without a folder it does nothing.

    A thread writes, so a folder that stalls or fills up stops the writing, but not the node.
    """
    if folder is None:
        yield
        return
    if find_spec("tensorboard") is not None:  # It takes seconds to load, which the last point could not wait for.
        import_module("torch.utils.tensorboard")
    outlet, scalars, failed = Outlet(backlog_max=_BACKLOG_MAX), None, False
    first = since = status()["step"]  # An earlier process has written the steps before.

    def write(point: StatusJson, *, last: bool) -> None:
        nonlocal scalars, failed, since
        try:
            if not failed:
                scalars = scalars or Scalars(folder, name)
                scalars.note(point, last=last)
                scalars.note_curves(history(since), first, point["steps"])
                since = max(0, point["step"] - 1)
                if last:
                    scalars.close()
        except P2PNodeError as error:
            failed = True
            log.warning("nothing more for TensorBoard", reason=str(error))

    async def at_intervals() -> None:
        while True:
            outlet.put(partial(write, status(), last=False))
            await asyncio.sleep(_WRITE_EVERY_S)

    task = asyncio.create_task(at_intervals())
    try:
        yield
    finally:
        task.cancel()
        outlet.put(partial(write, status(), last=True))
        outlet.enqueue_sentinel()
        await asyncio.to_thread(outlet.drain, _LAST_POINT_S)
