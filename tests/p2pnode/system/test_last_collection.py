import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from p2pnode.system import last_collection


@pytest.mark.long
@pytest.mark.skipif(find_spec("triton") is None, reason="Triton is not installed")
@pytest.mark.parametrize("calls", ["skip()", "skip(); keep(); gc.freeze()", "allow_freezing(); gc.freeze()"])
def test_process_that_has_loaded_triton_ends_without_a_report_of_leaks(calls):
    code = f"import gc, triton; from {last_collection.__name__} import *; {calls}"
    plain = os.environ | {"PYTHONPATH": str(Path(__file__).parents[3])}  # The tests' own start hides such a report.
    ended = subprocess.run([sys.executable, "-c", code], env=plain, capture_output=True, text=True, check=True)
    assert ended.stderr == ""
