"""Runs many `p2pnode` commands at once and cheaply: each is a fork of one process that has loaded torch."""

import io
import os
import re
import select
import signal
import time
from contextlib import ExitStack, contextmanager, suppress

from tests.startup.warm_start import NETWORK, Fork

PATIENCE_S = 120.0
"""Only a command that hangs prints nothing for so long."""

LONGEST_S = 800.0
"""The limit for a command that keeps printing. A busy machine may slow it twentyfold. pytest gives up at 900 s."""


class Keyboard(io.StringIO):
    """A standard input that is a terminal."""

    def isatty(self):
        return True


class Command:
    """A command that runs, or has ended."""

    def __init__(self, fork, stem):
        self._fork, self._stem, self._code = fork, stem, None

    @property
    def out(self):
        return self._stem.with_suffix(".out").read_text()

    @property
    def err(self):
        return self._stem.with_suffix(".err").read_text()

    @property
    def code(self):
        """None while it runs."""
        if self._code is None and select.select([self._fork.connection], [], [], 0)[0]:
            self._code = self._fork.next_number()
            self._fork.connection.close()
        return self._code

    def wait_for(self, pattern):
        """The first match in its output."""
        self._until(lambda: self.code is not None or re.search(pattern, self.out + self.err))
        found = re.search(pattern, self.out + self.err)
        assert found, f"no {pattern!r} in:\n{self.out}{self.err}"
        return found

    def ends(self, code=0, patience_s=None):
        self._until(lambda: self.code is not None, patience_s)
        assert self.code == code, self.out + self.err
        assert "Traceback" not in self.err, self.err
        return self

    def kill(self, number=signal.SIGKILL):
        if self.code is None:
            with suppress(ProcessLookupError):
                os.kill(self._fork.pid, number)
        self._until(lambda: self.code is not None)

    def _until(self, true, patience_s=None):
        began = heard_at = time.monotonic()
        heard = 0
        while not true():
            now, printed = time.monotonic(), sum(self._stem.with_suffix(end).stat().st_size for end in (".out", ".err"))
            if printed > heard:
                heard, heard_at = printed, now
            assert now < min(heard_at + (patience_s or PATIENCE_S), began + LONGEST_S), self.out + self.err
            time.sleep(0.02)


class Commands:
    """Orders them from `tests/startup/warm_server.py`."""

    def __init__(self, server):
        self._server = server

    @contextmanager
    def within(self, folder):
        """Gives a function that starts a command in this folder. All are killed at the end."""
        started = []

        def start(*words, namespace=None, environment=None, stdin=os.devnull, module="p2pnode"):
            stem = folder / f"command-{len(started)}"
            written = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
            paths = {0: (stdin, os.O_RDONLY), 1: (f"{stem}.out", written), 2: (f"{stem}.err", written)}
            if namespace is not None:
                paths[NETWORK] = (f"/run/netns/{namespace}", os.O_RDONLY)
            with ExitStack() as opened:
                files = {key: os.open(path, flags | os.O_NOCTTY, 0o644) for key, (path, flags) in paths.items()}
                for file in files.values():
                    opened.callback(os.close, file)
                line = ["-m", module, *map(str, words)]
                fork = Fork(self._server, line, dict(environment or os.environ), str(folder), files, None)
            started.append(Command(fork, stem))
            return started[-1]

        try:
            yield start
        finally:
            for command in started:
                command.kill()
