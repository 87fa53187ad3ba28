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
"""The lock file and the ports of each node of this process."""


@contextmanager
def kept_from_children(lock: Path, ports: Collection[int]) -> Iterator[None]:
    """Inside, a forked child drops the lock file, the sockets that the node dialed, and those with these ports."""
    _running[lock] = ports
    try:
        yield
    finally:
        del _running[lock]


def _drop_in_child() -> None:
    if not _running:
        return
    dialed = {connection.fileno() for connection in OPENED}
    with Path(os.devnull).open("rb") as nothing:
        for fd in [int(path.name) for path in Path("/dev/fd").iterdir()]:
            with suppress(OSError):
                if fd in dialed or _belongs_to_a_node(fd):
                    os.dup2(nothing.fileno(), fd, inheritable=False)  # its object may still close this number
    _running.clear()


def _belongs_to_a_node(fd: int) -> bool:
    status = os.fstat(fd)
    if not stat.S_ISSOCK(status.st_mode):
        return any(os.path.samestat(status, lock.stat()) for lock in _running)
    ports = {port for each in _running.values() for port in each}
    with socket.socket(fileno=os.dup(fd)) as copy:
        if copy.family not in (socket.AF_INET, socket.AF_INET6):
            return False
        return copy.getsockname()[1] in ports or copy.getpeername()[1] in ports


os.register_at_fork(after_in_child=_drop_in_child)
