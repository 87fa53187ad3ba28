"""Python runs this at the start of each process that a test starts: `tests/conftest.py` puts it on `PYTHONPATH`.

Importing torch creates many objects that stay. Searching them for garbage, during the import and again at the exit,
would take two fifths of a short command's time.
"""

import atexit
import gc
import os

gc.set_threshold(50_000)
atexit.register(gc.freeze)

if os.environ.get("TESTS_WARM"):
    from warm_start import stand_in

    stand_in()
