"""`scripts/test` runs the checks that its arguments ask for, and `--quick` leaves out exactly the listed tests."""

import shutil
import subprocess
import sys

import pytest

from tests.quick import ROOT, listed


def test_every_slow_test_exists():
    def exists(name):
        path, _, function = name.partition("::")
        return (ROOT / path).exists() and (not function or f"def {function}(" in (ROOT / path).read_text("utf-8"))

    assert [name for name in listed() if not exists(name)] == []


def test_quick_run_leaves_out_only_the_listed_tests(tmp_path):
    (tests := tmp_path / "tests").mkdir()
    shutil.copy(ROOT / "tests/quick.py", tests / "conftest.py")
    (tests / "slow.txt").write_text("# a comment\ntests/test_large.py\ntests/test_mixed.py::test_long\n")
    (tests / "test_large.py").write_text("raise ImportError")
    (tests / "test_mixed.py").write_text(
        "import pytest\n@pytest.mark.parametrize('case', [1, 2])\ndef test_long(case): 1 / 0\ndef test_longer(): pass"
    )
    (tmp_path / "pytest.ini").touch()
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "--quick"]
    assert "1 passed, 2 deselected" in subprocess.check_output(command, cwd=tmp_path, text=True)


LINTERS = ["lint-imports", "mypy", "ruff check", "ruff format --check"]


@pytest.mark.parametrize(
    ("arguments", "calls"),
    [
        ("", [*LINTERS, "python -m pytest"]),
        ("-k tests/none", [*LINTERS, "python -m pytest -k tests/none"]),
        ("tests/", [*LINTERS, "python -m pytest tests/"]),
        ("--ignore tests/test_a.py", [*LINTERS, "python -m pytest --ignore tests/test_a.py"]),
        ("--deselect tests/test_a.py::test_b", [*LINTERS, "python -m pytest --deselect tests/test_a.py::test_b"]),
        ("--quick", [*LINTERS, "python -m pytest --numprocesses=2 --quick"]),
        ("-x tests/test_a.py::test_b", ["python -m pytest --numprocesses=0 -x tests/test_a.py::test_b"]),
        ("./tests/test_a.py --quick", ["python -m pytest --numprocesses=0 ./tests/test_a.py --quick"]),
    ],
)
def test_script_runs_what_its_arguments_ask_for(tmp_path, arguments, calls):
    for folder in ("scripts", "tests", ".venv/bin"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "tests/test_a.py").touch()
    shutil.copy(ROOT / "scripts/test", tmp_path / "scripts")
    (tmp_path / "scripts/venv").symlink_to(shutil.which("true"))
    for name in ("ruff", "lint-imports", "mypy", "python"):
        (program := tmp_path / ".venv/bin" / name).write_text(f'#!/bin/sh\necho {name} "$@" >> calls\n')
        program.chmod(0o755)
    subprocess.run([tmp_path / "scripts/test", *arguments.split()], check=True, capture_output=True)
    assert sorted((tmp_path / "calls").read_text().splitlines()) == sorted(calls)
