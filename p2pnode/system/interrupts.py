"""Remembers a Ctrl-C that comes while a node starts. A library may swallow its KeyboardInterrupt."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_pipe: list[int] = []
"""Python writes the number of each signal into it, whatever the handler then does."""


@contextmanager
def remembered() -> Iterator[None]:
    """Inside, `came` knows of each Ctrl-C, until its first call."""
    _pipe.extend(os.pipe())
    for end in _pipe:
        os.set_blocking(end, False)
    signal.set_wakeup_fd(_pipe[1], warn_on_full_buffer=False)
    try:
        yield
    finally:
        came()


def came() -> bool:
    """Whether a Ctrl-C was `remembered`. The caller handles later ones by itself."""
    numbers = b""
    if _pipe:
        signal.set_wakeup_fd(-1)
        with suppress(BlockingIOError):
            numbers = os.read(_pipe[0], 512)
        while _pipe:
            os.close(_pipe.pop())
    return signal.SIGINT in numbers
