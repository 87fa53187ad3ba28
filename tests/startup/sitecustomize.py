"""Python runs this at the start of each process that a test starts: `tests/conftest.py` puts it on `PYTHONPATH`.

Importing torch creates many objects that stay. Searching them for garbage, during the import and again at the exit,
would take two fifths of a short command's time.
"""

import atexit
import gc
import os
import sys
from contextlib import suppress

DEVICE = "TESTS_DEVICE"
"""If this variable names a kind of GPU, the process gets two imitated ones; see `tests/devices/strict_device.py`."""


def imitate_gpus():
    if kind := os.environ.get(DEVICE):
        from pathlib import Path

        sys.path.append(str(Path(__file__).parents[2]))
        from tests.devices import strict_device

        strict_device.install(kind)


def hide_handler_of_coverage():
    """coverage.py saves its data in a handler of SIGTERM, which `attach` and `fit` must not take for the user's own."""
    import signal

    def getsignal(number, real=signal.getsignal):
        return signal.SIG_DFL if getattr(real(number), "__module__", "").startswith("coverage.") else real(number)

    signal.getsignal = getsignal


def skip_last_collection():
    """Triton would then report leaks on descriptor 2, after Python has ended. Python's own messages still arrive."""
    gc.freeze()
    if sys.modules.get("triton"):
        with suppress(OSError, ValueError, AttributeError):  # A test may have closed or replaced the stream.
            sys.stderr.flush()
            sys.stderr = os.fdopen(os.dup(2), "w", buffering=1, errors="backslashreplace", closefd=False)
            os.dup2(os.open(os.devnull, os.O_WRONLY), 2)


if "COVERAGE_PROCESS_START" in os.environ:
    hide_handler_of_coverage()

gc.set_threshold(50_000)
atexit.register(skip_last_collection)

if os.environ.get("TESTS_WARM"):
    from warm_start import stand_in

    stand_in(imitated_gpus=bool(os.environ.get(DEVICE)))

if __name__ == "sitecustomize":
    imitate_gpus()
