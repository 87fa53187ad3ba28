"""Keeps a node's sockets and lock out of the processes that its script forks, such as the workers of a DataLoader.

A worker that held them would keep closed links open. It would also block the port and the home for the next node.
"""

import os
import socket
import stat
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pnode.network.relay.outbound import OPENED

_running: dict[Path, Collection[int]] = {}
"""This maps the lock file of each node that runs in this process to the ports of that node and its peers."""


@contextmanager
def kept_from_children(lock: Path, ports: Collection[int]) -> Iterator[None]:
    """Makes every process that is forked inside this context drop a node's lock file and sockets.

    The child drops the connections that the node has opened, and each socket that has one of these ports at either end.
    """
    _running[lock] = ports
    try:
        yield
    finally:
        del _running[lock]


def _drop_in_child() -> None:
    """Replaces every file descriptor that belongs to a node with /dev/null. It runs in a child, right after the
    fork.
    """
    if not _running:
        return
    dialed = {connection.fileno() for connection in OPENED}
    with Path(os.devnull).open("rb") as nothing:
        for fd in [int(path.name) for path in Path("/dev/fd").iterdir()]:
            with suppress(OSError):
                if fd in dialed or _belongs_to_a_node(fd):
                    # The number stays in use, because the Python object that owns it may still close it.
                    os.dup2(nothing.fileno(), fd, inheritable=False)
    _running.clear()


def _belongs_to_a_node(fd: int) -> bool:
    """Returns True if this file descriptor is a running node's lock file, or a socket on one of its ports."""
    status = os.fstat(fd)
    if not stat.S_ISSOCK(status.st_mode):
        return any(os.path.samestat(status, lock.stat()) for lock in _running)
    ports = {port for each in _running.values() for port in each}
    with socket.socket(fileno=os.dup(fd)) as copy:
        if copy.family not in (socket.AF_INET, socket.AF_INET6):
            return False
        return copy.getsockname()[1] in ports or copy.getpeername()[1] in ports


os.register_at_fork(after_in_child=_drop_in_child)
