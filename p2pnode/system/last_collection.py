"""Spares a command the garbage collection at Python's exit, which takes most of a second once torch is loaded."""

import atexit
import gc


def skip() -> None:
    """Leaves the objects that are in reference cycles at the exit to the operating system."""
    atexit.register(_freeze)


def keep() -> None:
    """Undoes `skip` before the user's code is loaded. Only that collection flushes a file that such a cycle holds."""
    atexit.unregister(_freeze)


def _freeze() -> None:
    gc.freeze()
