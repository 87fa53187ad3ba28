"""Turns the signals that would kill a script at once into an exit from its `with` block, so that the node can save."""

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from types import FrameType
from typing import Any

from p2pnode.node.runtime.stop_signals import let_children_end
from p2pnode.system.forced_exit import StopDeadline

GRACE_S = 5.0
"""A loop still waits this many seconds for its peers after the script's own handler has received SIGTERM."""

_deadlines: list[StopDeadline] = []
"""These deadlines begin when the process receives SIGTERM."""


@contextmanager
def exit_on_signals() -> Iterator[StopDeadline]:
    """Makes SIGTERM and SIGHUP raise `SystemExit` inside this context, instead of killing the process at once.

    A handler that the script has installed stays in place, and so does the ignoring of SIGHUP under `nohup`. Outside
    the main thread, this does nothing.

    Python runs a handler only once the main thread returns from compiled code, and the script may catch the exception.
    So SIGTERM also starts the deadline that this context gives, which ends a process that is still inside it.
    """
    main, process = threading.main_thread(), os.getpid()
    deadline = StopDeadline(128 + signal.SIGTERM, unwinds=lambda: signal.getsignal(signal.SIGTERM) is not leave)

    def hand_over(old: tuple[object, ...], new: signal._HANDLER) -> None:
        for number in (signal.SIGTERM, signal.SIGHUP):
            if threading.current_thread() is main and signal.getsignal(number) in old:
                signal.signal(number, new)

    def leave(number: int, _: object) -> None:
        # A pool ends its forked workers by this signal, and they must exit at once.
        if os.getpid() != process:
            os._exit(128 + number)
        deadline.start()
        hand_over((leave,), ignore)
        sys.exit(128 + number)

    def ignore(*_: object) -> None:
        """Ignores further signals during the exit, since supervisors repeat their signals."""

    hand_over((signal.SIG_DFL,), leave)
    try:
        with _started_by_sigterm(deadline):
            yield deadline
    finally:
        deadline.cancel()
        hand_over((leave, ignore), signal.SIG_DFL)


@contextmanager
def _started_by_sigterm(deadline: StopDeadline) -> Iterator[None]:
    """Starts the deadline at a SIGTERM inside the block, whatever the main thread does at that time."""
    main = threading.main_thread()
    if threading.current_thread() is not main:
        yield
        return
    let_children_end()
    pipe = _signal_pipe(os.getpid())
    if (before := signal.set_wakeup_fd(pipe, warn_on_full_buffer=False)) != -1:
        signal.set_wakeup_fd(before)  # An event loop of the script needs it.
    _deadlines.append(deadline)
    try:
        yield
    finally:
        _deadlines.remove(deadline)
        if (
            before == -1
            and threading.current_thread() is main
            and (now := signal.set_wakeup_fd(-1)) != _signal_pipe(os.getpid())
        ):
            signal.set_wakeup_fd(now)


@cache
def _signal_pipe(_process: int) -> int:
    """Returns the descriptor into which Python may write the number of each signal. A thread reads them."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)

    def read() -> None:
        while numbers := os.read(reader, 512):
            for deadline in _deadlines.copy() if signal.SIGTERM in numbers else ():
                deadline.start()

    threading.Thread(target=read, name="signals", daemon=True).start()
    return writer


class Termination:
    """Interrupts a script's wait for its peers after SIGTERM, if the script has its own handler for that signal.

    Many handlers, such as Lightning's, only set a flag that the loop reads. A loop that waits would never read it.
    """

    def __init__(self) -> None:
        self._wrapped: list[tuple[object, Callable[[int, FrameType | None], Any]]] = []
        self._received = self._waits = self._overdue = False
        self._timer: threading.Timer | None = None

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Marks a wait for the peers. If the wait goes on for `GRACE_S` seconds after a SIGTERM, it raises
        `SystemExit`.

        A SIGTERM that came before the wait counts too, and the time then runs from the start of the wait.
        """
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        self._wrap()
        self._waits = True
        try:
            if self._received:
                self._count_down()
            yield
        finally:
            self._waits = False
            if (timer := self._timer) is not None:
                self._timer = None
                timer.cancel()

    def exit_if_received(self) -> None:
        """Raises `SystemExit` if the script's own handler has received SIGTERM."""
        if self._received:
            sys.exit(128 + signal.SIGTERM)

    def close(self) -> None:
        """Reinstalls the script's own SIGTERM handler in place of the wrapper that `waiting` has put around it."""
        for wrapper, handler in reversed(self._wrapped):
            if signal.getsignal(signal.SIGTERM) is wrapper and threading.current_thread() is threading.main_thread():
                signal.signal(signal.SIGTERM, handler)
        self._wrapped.clear()

    def _wrap(self) -> None:
        """Wraps the script's own SIGTERM handler, if it has one, in a handler that also records the signal."""
        handler = signal.getsignal(signal.SIGTERM)
        ours = getattr(handler, "__module__", None) == __name__
        if ours or not callable(handler):
            return

        def note(number: int, frame: FrameType | None) -> None:
            if self._overdue:
                self._overdue = False
                sys.exit(128 + number)
            self._received = True
            if self._waits:
                self._count_down()
            handler(number, frame)

        self._wrapped.append((note, handler))
        signal.signal(signal.SIGTERM, note)

    def _count_down(self) -> None:
        """Starts a timer that interrupts the main thread after `GRACE_S` seconds, unless one is running."""

        def interrupt() -> None:
            self._overdue = True
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)

        if self._timer is None:
            self._timer = threading.Timer(GRACE_S, interrupt)
            self._timer.daemon = True
            self._timer.start()
