"""The server of `tests/ranks.py` imports this after its libraries, so that no fork repeats work."""

import gc
import os
from pathlib import Path

from tests.startup.shared_kernels import share_kernels
from tests.startup.warm_start import SERVER

if SERVER in os.environ:
    share_kernels(Path(os.environ[SERVER]).parent)
gc.freeze()  # the trainers collect garbage, and `attach` searches all objects
