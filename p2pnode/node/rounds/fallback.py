"""Keeps the previous checkpoint until the peers have confirmed the state in the newer one.

A node saves a state before it knows whether its peers have computed the same. If the members then tie, each returns to
the previous checkpoint, and computes the later rounds again from its log, as after a crash.
"""

import re
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Protocol

from p2pnode.config.site.home import Home
from p2pnode.errors import disk_errors
from p2pnode.protocols.header import Slot
from p2pnode.system.files import exists, make_folder, replace_file, sync

_NAME = re.compile(r"checkpoint\.([0-9]{1,19})\.([0-9]{1,3})-([0-9a-f]{64})")


class Fallback(Protocol):
    """A checkpoint of a confirmed state, which outlasts its replacement by a newer one."""

    @property
    def slot(self) -> Slot | None:
        """Returns the round at which the kept checkpoint begins, or None if none is kept."""

    def keep(self, saved: Slot) -> None:
        """Keeps the present checkpoint, which begins at the round `saved`, in place of any earlier one."""

    def release(self) -> Callable[[], None]:
        """Gives the kept checkpoint up at once, and returns the function that frees its room on the disk."""

    def restore(self) -> None:
        """Makes the kept checkpoint the present one again, if there is one."""


class FallbackFile:
    """A `Fallback` that is a second name of the checkpoint's file, in the folder of the rounds that follow it.

    So it takes no room until the checkpoint is replaced. An empty file says that the home had no checkpoint. The
    constructor and all methods but `release` raise `DiskError` if the disk fails.
    """

    def __init__(self, home: Home, network: bytes) -> None:
        self._home, self._network = home, network.hex()
        with disk_errors(home.rounds):
            names = filter(None, (_NAME.fullmatch(path.name) for path in home.rounds.glob("checkpoint.*")))
            found = {home.rounds / name[0]: Slot(int(name[1]), int(name[2])) for name in names}
            self.slot = max((slot for path, slot in found.items() if path == self._path(slot)), default=None)
            for path in found:
                if self.slot is None or path != self._path(self.slot):
                    path.unlink()

    def keep(self, saved: Slot) -> None:
        if saved == self.slot:
            return
        self.release()()
        checkpoint, path = self._home.checkpoint, self._path(saved)
        if not exists(path.parent):
            make_folder(path.parent)
        with disk_errors(path):
            if not exists(checkpoint):
                path.touch(0o600)
            else:
                try:
                    path.hardlink_to(checkpoint)
                except OSError:  # Some file systems have no hard links.
                    replace_file(path, partial(_copy, checkpoint))
            sync(path.parent)  # Otherwise a power cut may keep the newer checkpoint, and lose this name of the old one.
        self.slot = saved

    def release(self) -> Callable[[], None]:
        slot, self.slot = self.slot, None
        return partial(self._delete, slot)

    def restore(self) -> None:
        if self.slot is None:
            return
        checkpoint, path = self._home.checkpoint, self._path(self.slot)
        with disk_errors(checkpoint):
            if path.stat().st_size:
                sync(path)
                path.replace(checkpoint)
            else:
                checkpoint.unlink(missing_ok=True)
            sync(checkpoint.parent)
        self.release()()  # A rename leaves both names if they are of the same file.

    def _delete(self, slot: Slot | None) -> None:
        if slot is not None:
            with disk_errors(path := self._path(slot)):
                path.unlink(missing_ok=True)

    def _path(self, slot: Slot) -> Path:
        return self._home.rounds / f"checkpoint.{slot.step}.{slot.exchange}-{self._network}"


def _copy(source: Path, fd: int) -> None:
    with source.open("rb") as old, open(fd, "wb", closefd=False) as new:
        shutil.copyfileobj(old, new)
