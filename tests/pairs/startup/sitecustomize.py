"""Does what `tests/startup/sitecustomize.py` does, and leaves a file if a process sends vectors under TLS.

No result of a node shows this, and the search must see the effect of `--vectors plain`.
"""

import os
import runpy
from pathlib import Path

runpy.run_path(str(Path(__file__).parents[2] / "startup" / "sitecustomize.py"))

import ssl  # noqa: E402  a process that a warm fork replaces does not come so far

_write = ssl.SSLObject.write


def write(self, data):
    opens = bytes(data[:20]).startswith(b"GET /v1/link/bulk")
    if opens and "PAIRS_ENCRYPTED" in os.environ:
        Path(os.environ["PAIRS_ENCRYPTED"]).touch()
    return _write(self, data)


ssl.SSLObject.write = write
