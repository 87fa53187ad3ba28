"""Remembers the directory in which the process started, so that relative paths survive a change of directory.

`import p2pnode` loads this module.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


def _find_start() -> Path:
    """Python has joined the start directory with the script's name. Without a script, the present one must do."""
    script, named = str(getattr(sys.modules.get("__main__"), "__file__", "")), "".join(sys.argv[:1])
    if named and script.endswith(os.sep + named):
        return Path(script.removesuffix(named))
    with suppress(OSError):  # The directory may have been deleted.
        return Path.cwd()
    return Path(os.sep)


_START = _find_start()

_INHERITED = {name: value for name, value in os.environ.items() if name.startswith("P2PNODE_")}


def located(path: str | Path, variable: str = "") -> Path:
    """Returns the absolute path of an existing file or folder, which later changes of directory do not affect.

    A relative path begins at the present directory, or at the start directory if it exists only there.

    Args:
        variable: the environment variable that the path may come from. If the process has inherited this value, the
            start directory comes first, because the command line was written for it.
    """
    places = [_START / path]
    with suppress(OSError):  # The present directory may have been deleted.
        places.insert(0, Path(path).absolute())
    if _INHERITED.get(variable) == path:
        places.reverse()
    return next(filter(os.path.exists, places), places[0])


@contextmanager
def directory_kept() -> Iterator[None]:
    """Returns to the present directory after a block that runs the user's code, so the command's paths stay valid."""
    before = located(".")
    try:
        yield
    finally:
        with suppress(OSError):
            os.chdir(before)
