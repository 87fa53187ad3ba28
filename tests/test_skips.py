"""CI fails on a skip that is not listed, and tests that need Linux skip on other systems."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ONLY_ON_LINUX = re.compile(r"/proc/(self|\{)|/dev/full|fdatasync|127\.0\.0\.[2-9]\b")
SAYS_SO = re.compile(r"require_linux\(\)|sys\.platform|can_mount\(\)|@needs_")

GUARDED_ELSEWHERE = {
    "environments/": "CI's jobs for containers run these",
    "faults/disk.py": "importing it skips",
    "sabotage/test_durability.py": "it imports faults/disk.py",
    "p2pnode/cli/operate/test_relay.py": "it reads the file only if it exists",
    "p2pnode/cli/study/test_simulation.py": "its tests have the mark looks_in_proc",
    "p2pnode/network/relay/test_server.py": "it only parses the address",
    "startup/": "the fixture `warm` does nothing on other systems",
    "stories/faults.py": "test_stories.py has a mark",
}


def test_functions_that_need_linux_say_so():
    tests = Path(__file__).parent
    texts = {file.relative_to(tests).as_posix(): file.read_text(encoding="utf-8") for file in tests.rglob("*.py")}
    silent = [
        f"{name}:{function.name}"
        for name, text in texts.items()
        if ONLY_ON_LINUX.search(text) and not name.startswith(tuple(GUARDED_ELSEWHERE))
        for function in ast.parse(text).body
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        and ONLY_ON_LINUX.search(source := ast.unparse(function))
        and not SAYS_SO.search(source)
    ]
    assert not silent, "begin each with tests.machines.require_linux()"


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
