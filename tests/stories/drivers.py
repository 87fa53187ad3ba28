"""Two ways to run the commands of a story. `start(words, fault)` gives a command with `out`, `err`, `code` and `stop`.

`Processes` forks each from the warm server. `Threads` runs each in a thread of this process, for a third of the time.
Homes, signatures and links are real in both.
"""

import asyncio
import gc
import io
import itertools
import os
import signal
import sys
import threading
import traceback
from contextlib import ExitStack, suppress
from functools import cache

import typer.main
import uvloop

from p2pnode import cli
from p2pnode.errors import EXIT_INTERRUPTED
from tests.commands import Command
from tests.startup.warm_start import Fork
from tests.stories import faults


class Processes:
    def __init__(self, server, folder):
        self._server, self._folder, self._numbers = server, folder, itertools.count()

    def start(self, words, fault=None):
        stem = self._folder / f"command-{next(self._numbers)}"
        module = ["p2pnode"] if fault is None else [faults.__name__, fault.kind, fault.home, str(fault.changes)]
        with ExitStack() as opened:
            paths = (os.devnull, f"{stem}.out", f"{stem}.err")
            files = {number: os.open(path, os.O_RDWR | os.O_CREAT) for number, path in enumerate(paths)}
            for file in files.values():
                opened.callback(os.close, file)
            fork = Fork(self._server, ["-m", *module, *words], dict(os.environ), str(self._folder), files, None)
        return _Process(fork, stem)


class _Process(Command):
    def stop(self):
        """As Ctrl-C does."""
        if self.code is None:
            with suppress(ProcessLookupError):
                os.kill(self._fork.pid, signal.SIGINT)


class Threads:
    """It changes this process for good, so tests use it through `python -m tests.stories`."""

    def __init__(self):
        _share_the_process()

    def start(self, words, fault=None):
        return _Thread(words, fault)


class _Thread:
    """A command, and what the system would keep for its process."""

    def __init__(self, words, fault):
        self.words, self.fault, self.code = words, fault, None
        self.streams = {"stdout": io.StringIO(), "stderr": io.StringIO()}
        self.handler = self.task = self.parser = None
        self.stopped = self.killed = False
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.command = self
        self.thread.start()

    @property
    def out(self):
        return self.streams["stdout"].getvalue()

    @property
    def err(self):
        return self.streams["stderr"].getvalue()

    def stop(self):
        self.stopped = True
        with suppress(RuntimeError):  # its loop has closed
            if callable(self.handler):
                self.handler(signal.SIGTERM, None)
            elif self.task is not None:
                self.task.get_loop().call_soon_threadsafe(self.task.cancel)

    def kill(self):
        self.killed = True
        self.stop()

    def _run(self):
        code = 0
        try:
            cli.run(0.0)
        except SystemExit as ended:
            code = ended.code or 0
        except asyncio.CancelledError, KeyboardInterrupt:
            code = EXIT_INTERRUPTED
        except Exception:
            traceback.print_exc()
            code = 1
        _PARSERS.append(self.parser)
        self.handler = self.task = None
        self.code = -signal.SIGKILL if self.killed else code


_PARSERS = []
"""Those that no command uses. Building one takes longer than most commands, and two threads cannot share it."""


def _present():
    """The command of this thread, or None."""
    return getattr(threading.current_thread(), "command", None)


class _Stream:
    def __init__(self, name):
        self._name, self._real = name, getattr(sys, name)

    def __getattr__(self, attribute):
        command = _present()
        return getattr(self._real if command is None else command.streams[self._name], attribute)


@cache
def _share_the_process():
    """Give each command its own arguments, output, signal handler and disk, also in the threads that it starts."""
    # If it is not set, typer sets and deletes it around each parser, and two threads may then both delete it.
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")
    start, run, handle, app = threading.Thread.start, asyncio.Runner.run, signal.signal, cli.app

    def start_within(thread):
        vars(thread).setdefault("command", _present())
        start(thread)

    def parse(obj):
        command = _present()
        try:
            command.parser = _PARSERS.pop()
        except IndexError:
            command.parser = typer.main.get_command(app)
        command.parser.main(command.words, "p2pnode", obj=obj)

    def run_stoppable(runner, coroutine, **options):
        async def noted(command):
            command.task = asyncio.current_task()
            if command.stopped:
                command.stop()
            return await coroutine

        return run(runner, coroutine if _present() is None else noted(_present()), **options)

    def set_handler(number, handler):
        if (command := _present()) is None:
            return handle(number, handler)
        if number == signal.SIGTERM:
            command.handler = handler
        return signal.SIG_DFL

    threading.Thread.start, asyncio.Runner.run, signal.signal = start_within, run_stoppable, set_handler
    uvloop.Loop.add_signal_handler = uvloop.Loop.remove_signal_handler = lambda *_: None  # `stop` cancels the relay
    cli.app, cli.prepare_streams = parse, lambda: None
    sys.stdout, sys.stderr = _Stream("stdout"), _Stream("stderr")
    gc.freeze()
    gc.freeze = gc.unfreeze = lambda: None  # a node would keep all earlier ones in memory
    faults.watch_files(lambda: getattr(_present(), "fault", None), lambda: _present().kill())
