"""Runs many `p2pnode` commands at once and cheaply: each is a fork of one process that has loaded torch."""

import ctypes
import importlib
import json
import os
import re
import signal
import subprocess
import sys
import time
import traceback
from contextlib import contextmanager, suppress
from pathlib import Path

PATIENCE_S = 120.0
"""Only a failing test waits so long."""

_PRELOADED = (
    "p2pnode.cli",
    "p2pnode.cli.doctor",
    "p2pnode.node.runtime.process",
    "p2pnode.node.membership.founding.proposals",
    "p2pnode.sitedata.tables.task",
    "p2pnode.sitedata.tables.inference",
    "torch._dynamo",  # the first optimizer imports it
)


class Command:
    """A command that runs, or has ended."""

    def __init__(self, pid, stem):
        self._pid, self._stem = pid, stem

    @property
    def out(self):
        return self._stem.with_suffix(".out").read_text()

    @property
    def err(self):
        return self._stem.with_suffix(".err").read_text()

    @property
    def code(self):
        """None while it runs."""
        file = self._stem.with_suffix(".code")
        return int(text) if file.exists() and (text := file.read_text()) else None

    def wait_for(self, pattern):
        """The first match in its output."""
        self._until(lambda: self.code is not None or re.search(pattern, self.out + self.err))
        found = re.search(pattern, self.out + self.err)
        assert found, f"no {pattern!r} in:\n{self.out}{self.err}"
        return found

    def ends(self, code=0):
        self._until(lambda: self.code is not None)
        assert self.code == code, self.out + self.err
        assert "Traceback" not in self.err, self.err
        return self

    def kill(self, number=signal.SIGKILL):
        if self.code is None:
            with suppress(ProcessLookupError):
                os.kill(self._pid, number)
        self._until(lambda: self.code is not None)

    def _until(self, true):
        deadline = time.monotonic() + PATIENCE_S
        while not true():
            assert time.monotonic() < deadline, self.out + self.err
            time.sleep(0.02)


class Commands:
    """The process that forks them."""

    def __init__(self):
        self._server = subprocess.Popen([sys.executable, __file__], stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def close(self):
        self._server.communicate()

    @contextmanager
    def within(self, folder):
        """Gives a function that starts a command in this folder. All are killed at the end."""
        started = []

        def start(*words, namespace=None, environment=None, stdin=os.devnull):
            stem = folder / f"command-{len(started)}"
            for suffix in (".out", ".err"):
                stem.with_suffix(suffix).touch()
            order = [[*map(str, words)], str(stem), namespace, dict(environment or os.environ), stdin]
            self._server.stdin.write(json.dumps(order).encode() + b"\n")
            self._server.stdin.flush()
            started.append(Command(int(self._server.stdout.readline()), stem))
            return started[-1]

        try:
            yield start
        finally:
            for command in started:
                command.kill()


def _serve():
    for module in _PRELOADED:
        importlib.import_module(module)
    stems = {}

    def reap(*_):
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                Path(stems[ended[0]]).with_suffix(".code").write_text(str(os.waitstatus_to_exitcode(ended[1])))

    signal.signal(signal.SIGCHLD, reap)
    while line := sys.stdin.buffer.readline():
        order = json.loads(line)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])
        if not (pid := os.fork()):
            _become(*order)
        stems[pid] = order[1]
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        os.write(1, b"%d\n" % pid)


def _become(words, stem, namespace, environment, stdin):
    code = 0
    try:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        for fd, (file, flags) in enumerate([(stdin, os.O_RDONLY), (f"{stem}.out", 1), (f"{stem}.err", 1)]):
            os.dup2(os.open(file, flags | os.O_NOCTTY), fd)
        if namespace is not None:
            assert ctypes.CDLL(None).setns(os.open(f"/run/netns/{namespace}", os.O_RDONLY), 0) == 0
        os.chdir(Path(stem).parent)
        os.environ.clear()
        os.environ.update(environment)
        sys.argv = ["p2pnode", *words]
        importlib.import_module("p2pnode.__main__").main()
    except SystemExit as ended:
        code = ended.code or 0
    except BaseException:
        traceback.print_exc()
        code = 70
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


if __name__ == "__main__":
    sys.path.pop(0)  # the folder of the tests has a `p2pnode` of its own
    _serve()
