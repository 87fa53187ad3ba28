"""Imports torch and p2pnode once for a whole run of the tests, and forks on request; see `warm_start`.

It imports nothing before the first request, and ends with its standard input.
"""

import atexit
import fcntl
import gc
import marshal
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import weakref
from contextlib import contextmanager, suppress
from ctypes import CDLL
from functools import cache
from importlib import import_module
from io import FileIO, TextIOWrapper
from pathlib import Path
from types import ModuleType

from tests.startup.sitecustomize import imitate_gpus
from tests.startup.warm_start import NETWORK, NUMBER_BYTES, WANTED

PRELOADED = (
    "p2pnode.cli.operate.doctor",
    "p2pnode.api",
    "p2pnode.loop.attachment",
    "p2pnode.node.runtime.process",
    "p2pnode.node.membership.founding.proposals",
    "p2pnode.testbed.attacks.byzantine_node",
)

FOR_TABLES_AND_SCRIPTS = (
    "p2pnode.sitedata.tables.task",
    "p2pnode.sitedata.tables.schema.inference",
    "sklearn.datasets",  # the examples read their data by it
    "pandas",  # Arrow imports it
    "torch._dynamo",  # the first optimizer imports it
)

_FILES_MAX = 253
"""Linux sends no more descriptors in one message."""


@contextmanager
def serving(*modules, tables_and_scripts=True):
    """Gives the path of the socket of a new server, which also imports these modules."""
    if tables_and_scripts:
        modules = (*FOR_TABLES_AND_SCRIPTS, *modules)
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path := f"{folder}/warm")
        listener.listen()
        with subprocess.Popen(
            [sys.executable, "-m", __name__, str(listener.fileno()), *modules],
            cwd=Path(__file__).parents[2],
            env={name: value for name, value in os.environ.items() if name != WANTED},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,  # Python notes at its start whether a stream is a terminal or a file
            pass_fds=[listener.fileno()],
            start_new_session=True,
        ):
            listener.close()
            yield path


@cache
def _preload(folder):
    gc.disable()
    from p2pnode.cli.lazy_commands import MODULES
    from p2pnode.testbed.testnet.features import FEATURES
    from tests.startup.shared_kernels import share_kernels

    for module in (*MODULES.values(), *FEATURES, *PRELOADED, *sys.argv[2:]):
        import_module(module)
    share_kernels(folder)
    for finalizer in list(weakref.finalize._registry):  # each fork would unregister torch's operators as it ends
        finalizer.atexit = False
    gc.freeze()
    gc.enable()


def _serve(listener):
    """Returns only in a fork, with its order and descriptors."""
    woken, wake = socket.socketpair()
    wake.setblocking(False)
    signal.set_wakeup_fd(wake.fileno())
    signal.signal(signal.SIGCHLD, lambda *_: None)
    clients = {}
    while True:
        ready, _, _ = select.select([0, listener, woken, *filter(None, clients.values())], [], [])
        for pid, client in clients.items():
            if 0 in ready or client in ready:  # either has ended
                os.kill(pid, signal.SIGKILL)
                clients[pid] = client and client.close()
        if 0 in ready:
            os._exit(0)
        if woken in ready:
            woken.recv(512)
            while clients and (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if client := clients.pop(ended[0]):
                    _tell(client, os.waitstatus_to_exitcode(ended[1]))
                    client.close()
        if listener in ready:
            _preload(Path(listener.getsockname()).parent)
            client, _ = listener.accept()
            length, files, _, _ = socket.recv_fds(client, NUMBER_BYTES, _FILES_MAX)
            order = length and client.recv(int.from_bytes(length), socket.MSG_WAITALL)
            if not (pid := os.fork()):
                signal.set_wakeup_fd(-1)
                for inherited in (listener, woken, wake, client, *filter(None, clients.values())):
                    inherited.close()
                return marshal.loads(order), files
            for file in files:
                os.close(file)
            clients[pid] = client
            _tell(client, pid)


def _tell(client, number):
    with suppress(OSError):
        client.sendall(number.to_bytes(NUMBER_BYTES, signed=True))


def _take_over(environment, folder, files):
    """Become the process that was ordered, and renew what the imports took from the server's surroundings."""
    import numpy as np
    import torch

    from p2pnode.cli import console

    os.setpgid(0, 0)  # Linux shares the cores by sessions, so many of them would starve the other tests
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if (network := files.pop(NETWORK, None)) is not None:
        assert os.path.samestat(os.fstat(network), Path("/proc/self/ns/net").stat()) or not CDLL(None).setns(network, 0)
        os.close(network)
    aside = {number: fcntl.fcntl(file, fcntl.F_DUPFD, max(files) + 1) for number, file in files.items()}
    for file in files.values():
        os.close(file)
    for number, file in aside.items():
        os.dup2(file, number)
        os.close(file)
    # The server's stream remembers that its file could seek.
    sys.stderr = TextIOWrapper(
        FileIO(2, "w", closefd=False), sys.stderr.encoding, sys.stderr.errors, write_through=True
    )
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None
    np.random.seed()
    imitate_gpus()
    torch.seed()
    console.people.__init__(stderr=True)
    console.answer.__init__()


def _run(words, path):
    """As the interpreter would."""
    if words[0] == "-m":
        sys.argv, sys.path[:] = words[1:], [str(Path.cwd()), *path]
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    elif words[0] == "-c":
        sys.argv, sys.path[:] = ["-c", *words[2:]], ["", *path]
        main = sys.modules["__main__"] = ModuleType("__main__")
        exec(words[1], vars(main))
    else:
        sys.argv, sys.path[:] = words, [str(Path(words[0]).resolve().parent), *path]
        runpy.run_path(words[0], run_name="__main__")


def _main():
    code = 1

    @atexit.register  # first, so that it runs last: taking torch's modules apart would cost more than most commands
    def end():
        with suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)

    (words, environment, folder, path, numbers), files = _serve(socket.socket(fileno=int(sys.argv[1])))
    _take_over(environment, folder, dict(zip(numbers, files, strict=True)))
    try:
        _run(words, path or sys.path[1:])
        code = 0
    except SystemExit as ended:
        code = ended.code if isinstance(ended.code, int) else int(ended.code is not None)
        raise
    except KeyboardInterrupt:
        code = 128 + signal.SIGINT
        raise


if __name__ == "__main__":
    _main()
