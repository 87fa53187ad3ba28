"""Keeps Ctrl-C and SIGTERM from getting lost while a command has no handler of its own for them."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_pipe: list[int] = []
"""This list holds the read end and the write end of a pipe while signals are recorded, and is empty otherwise.

Python writes the number of each signal into the pipe, whatever the signal's handler then does.
"""


@contextmanager
def remembered() -> Iterator[None]:
    """Records every Ctrl-C inside the block, so that `came` can report it even if its KeyboardInterrupt was swallowed.

    The recording ends with the first call of `came`, or at the end of the block.
    """
    _pipe.extend(os.pipe())
    for end in _pipe:
        os.set_blocking(end, False)
    signal.set_wakeup_fd(_pipe[1], warn_on_full_buffer=False)
    try:
        yield
    finally:
        came()


def came() -> bool:
    """Returns whether a Ctrl-C arrived since `remembered` began to record signals, and ends that recording.

    The caller must handle any later Ctrl-C by itself. The result is False if no recording is active.
    """
    numbers = b""
    if _pipe:
        signal.set_wakeup_fd(-1)
        with suppress(BlockingIOError):
            numbers = os.read(_pipe[0], 512)
        while _pipe:
            os.close(_pipe.pop())
    return signal.SIGINT in numbers


def end_first_process_on_sigterm() -> None:
    """Makes SIGTERM end this process at once if it is the first of a container, as it ends any other process.

    Linux drops each signal for which process 1 has no handler. A command may later install a handler of its own.
    """
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
