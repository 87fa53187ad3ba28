"""Lets the signals that would end a script at once leave its `with` block, so that the node saves."""

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def exit_on_signals() -> Iterator[None]:
    """Inside, SIGTERM and SIGHUP raise `SystemExit`. A handler of the script's own stays, and so does `nohup`."""
    main, process = threading.main_thread(), os.getpid()

    def hand_over(old: tuple[object, ...], new: "signal._HANDLER") -> None:
        for number in (signal.SIGTERM, signal.SIGHUP):
            if threading.current_thread() is main and signal.getsignal(number) in old:
                signal.signal(number, new)

    def leave(number: int, _: object) -> None:
        if os.getpid() != process:  # a pool ends its workers so
            os._exit(128 + number)
        hand_over((leave,), ignore)
        sys.exit(128 + number)

    def ignore(*_: object) -> None:
        """Supervisors repeat their signals."""

    hand_over((signal.SIG_DFL,), leave)
    try:
        yield
    finally:
        hand_over((leave, ignore), signal.SIG_DFL)
