"""Lets a fork of `warm_server` do the work of a new Python process, and so saves the seconds of its imports.

The new process stays as a stand-in: it passes signals on, and ends as the fork does. If it is killed, so is the fork.
The fork has the stand-in's arguments, environment, folder, open files and network namespace. It differs from a
new process in its id, parent, process group, mounts, limits and memory. It shares its hash seed and its compiled
kernels with the other forks, and SIGSTOP does not reach it. A test that depends on one of these, or on what is
imported, must not ask for `warm`.
"""

import marshal
import os
import signal
import socket
import sys
from contextlib import suppress

SERVER = "TESTS_WARM_SERVER"
"""The variable with the path of the server's socket."""

WANTED = "TESTS_WARM"
"""The variable that the fixture `warm` sets; see `fingerprint`."""

NETWORK = "network"

NUMBER_BYTES = 4

_PASSED_ON = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)


def fingerprint(imitated_gpus=False):
    """What Python and torch read only once. A process in which it differs from the server's starts as usual."""
    visible = None if imitated_gpus else os.environ.get("CUDA_VISIBLE_DEVICES")  # imitated GPUs ignore it
    return repr([sys.prefix, *map(os.environ.get, ("OMP_NUM_THREADS", "PYTHONHASHSEED")), visible])


class Fork:
    """A process that runs `python WORDS`. It is killed when its connection closes.

    Args:
        files: our descriptors, by the numbers that they get there; under `NETWORK`, that of its network namespace.
        path: its `sys.path` without the first entry; None for the server's.
    """

    def __init__(self, server, words, environment, folder, files, path):
        self.connection = socket.socket(socket.AF_UNIX)
        self.connection.connect(server)
        order = marshal.dumps((words, environment, folder, path, list(files)))
        socket.send_fds(self.connection, [len(order).to_bytes(NUMBER_BYTES)], files.values())
        self.connection.sendall(order)
        self.pid = self.next_number()

    def next_number(self):
        """The server sends the fork's id, and later its exit code, which is negative after a signal."""
        data = self.connection.recv(NUMBER_BYTES, socket.MSG_WAITALL)
        assert data, "the server of warm starts has ended"
        return int.from_bytes(data, signed=True)


def stand_in(imitated_gpus):
    """Do not return, if a fork can do this process's work."""
    words = sys.orig_argv[2:] if sys.orig_argv[1:2] == ["-u"] else sys.orig_argv[1:]
    if os.environ[WANTED] != fingerprint(imitated_gpus):
        return
    if not words or (words[0][0] == "-" and words[0] not in ("-c", "-m")):
        return
    signal.pthread_sigmask(signal.SIG_BLOCK, _PASSED_ON)
    inherited = [int(name) for name in os.listdir("/proc/self/fd")]  # noqa: PTH208  pathlib is slow to import
    network = os.open("/proc/self/ns/net", os.O_RDONLY)  # it takes the number that the listing had
    files = {NETWORK if file == network else file: file for file in inherited}
    fork = Fork(os.environ[SERVER], words, dict(os.environ), os.getcwd(), files, sys.path)  # noqa: PTH109
    for file in set(inherited) - {2}:  # the other end of a pipe must notice when the fork closes it
        os.close(file)

    def pass_on(number, _):
        with suppress(ProcessLookupError):
            os.kill(fork.pid, number)

    for number in _PASSED_ON:
        signal.signal(number, pass_on)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _PASSED_ON)
    # A fork server outlives the tests. At its own end, the warm server kills such a fork without a report.
    code = fork.next_number() if fork.connection.recv(1, socket.MSG_PEEK) else -signal.SIGKILL
    if code < 0:
        with suppress(OSError):  # SIGKILL has no handler
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)
