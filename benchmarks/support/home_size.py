"""Watches the disk that a running node takes."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pnode.config.site.home import Home

_EVERY_S = 0.02


@contextmanager
def home_sizes(home: Home) -> Iterator[list[int]]:
    """The bytes of a home at short intervals, and at the end. On Linux they include its files without a name."""
    sizes: list[int] = []
    over = threading.Event()

    def watch() -> None:
        last = False
        while not last:
            last = over.wait(_EVERY_S)
            with suppress(FileNotFoundError):
                files = [file.stat() for file in home.path.rglob("*")]
                sizes.append(sum(({one.st_ino: one.st_size for one in files} | _unnamed(home)).values()))

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield sizes
    finally:
        over.set()
        thread.join()


def _unnamed(home: Home) -> dict[int, int]:
    """Inode → bytes."""
    found = {}
    with suppress(OSError, ValueError):
        for link in Path("/proc", str(int(home.pid.read_text())), "fd").iterdir():
            if link.readlink().parent == home.path and not (file := link.stat()).st_nlink:
                found[file.st_ino] = file.st_size
    return found
