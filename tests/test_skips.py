"""CI fails on a skip that is not listed."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long


def test_only_listed_skips_pass(tmp_path):
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('absent')")
    (tmp_path / "test_two.py").write_text(
        "import pytest\ndef test_gpu(): pytest.skip('no CUDA device')\ndef test_page(): pytest.skip('no browser')"
    )
    (tmp_path / "pytest.ini").touch()
    options = ["-p", "tests.skips", "--listed-skips-only", "--continue-on-collection-errors"]
    command = [sys.executable, "-m", "pytest", *options, tmp_path]
    done = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "1 failed, 1 skipped, 1 error" in done.stdout
