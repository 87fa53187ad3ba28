"""Spares a command the garbage collection at Python's exit, which takes most of a second once torch is loaded."""

import atexit
import gc
import sys


def skip() -> None:
    """Leaves the objects that are in reference cycles at the exit to the operating system."""
    allow_freezing()
    atexit.register(_freeze)


def keep() -> None:
    """Undoes `skip` before the user's code is loaded. Only that collection flushes a file that such a cycle holds."""
    atexit.unregister(_freeze)


def allow_freezing() -> None:
    """Lets this process call `gc.freeze`, and yet end without a report of leaks.

    Torch's CUDA build loads Triton with the first optimizer. Triton 3.9 prints 26 lines about leaks at the exit, unless
    the last collection has freed its classes. So a process with Triton collects all objects then.
    """
    atexit.register(_unfreeze_for_triton)


def _freeze() -> None:
    gc.freeze()


def _unfreeze_for_triton() -> None:
    if sys.modules.get("triton"):
        gc.unfreeze()
