"""Each test is in one tier, each tier fits its budget, and `scripts/test` and `.ci/run` run what they should."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests import durations
from tests.durations import ROOT
from tests.tiers import BUDGETS_S, MEDIUM_S, NEVER_LONG, QUICK_S, Tier, tier_of


@pytest.mark.parametrize("tier", Tier)
def test_recorded_durations_fit_the_budget(tier):
    recorded = durations.load()
    members = {function: recorded[function] for function in recorded if tier_of(function, recorded) is tier}
    assert 0 < durations.seconds_by_file(members).total() <= BUDGETS_S[tier], "make tests faster; see tests/tiers.py"


@pytest.mark.parametrize("name", NEVER_LONG)
def test_tests_that_are_never_long_exist(name):
    assert durations.exists(name) if "::" in name else any(ROOT.glob(f"{name}*.py"))


class Suite:
    """A small project with both plugins."""

    def __init__(self, folder):
        self.folder, self.durations = folder, folder / "tests/durations.txt"
        (folder / "pytest.ini").write_text("[pytest]\npythonpath = .\ntestpaths = tests")
        self.write({"__init__.py": "", "conftest.py": "pytest_plugins = ['tests.durations', 'tests.tiers']"})
        for plugin in ("durations.py", "tiers.py"):
            shutil.copy(ROOT / "tests" / plugin, folder / "tests")

    def write(self, files):
        for name, text in files.items():
            (path := self.folder / "tests" / name).parent.mkdir(exist_ok=True)
            path.write_text(text)

    def run(self, *arguments, code=0):
        command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-rp", *arguments]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def passed(self, *arguments):
        """The names of the tests that ran, in their order."""
        return re.findall(r"^PASSED \S+::test_(\S+)", self.run(*arguments), re.MULTILINE)


@pytest.fixture
def suite(tmp_path):
    return Suite(tmp_path)


def defining(*names):
    return "".join(f"def test_{name}(): pass\n" for name in names)


def test_each_test_runs_in_one_tier_and_the_longest_files_start_first(suite):
    recorded = {
        "unit/test_a.py::test_quick": QUICK_S,
        "unit/test_a.py::test_medium": MEDIUM_S,
        "unit/test_a.py::test_reader": f"0 {MEDIUM_S + 1}",
        "unit/test_b.py::test_long": MEDIUM_S + 2,
        "search/test_c.py::test_search": 1000,
        "unit/test_gone.py::test_gone": 1,
    }
    suite.write(
        {
            "durations.txt": "".join(f"tests/{function} {seconds}\n" for function, seconds in recorded.items()),
            "unit/test_a.py": defining("quick", "medium", "reader"),
            "unit/test_b.py": defining("long", "new"),
            "search/test_c.py": defining("search"),
            "unit/test_d.py": defining("unknown"),
        }
    )
    assert suite.passed("--quick") == ["unknown", "quick", "new"]
    assert suite.passed() == ["unknown", "search", "quick", "medium", "new"]
    assert suite.passed("--long") == ["long", "reader"]
    assert suite.passed("tests/unit/test_a.py") == ["quick", "medium", "reader"]


def test_file_of_another_tier_is_not_imported_and_so_no_test_may_hide_in_a_file(suite):
    suite.write(
        {
            "durations.txt": "tests/unit/test_a.py::test_long 1000",
            "unit/test_a.py": "from tests.unit.test_b import test_other\n" + defining("long"),
            "unit/test_b.py": defining("other"),
        }
    )
    assert suite.passed() == ["other"]
    assert "tests/unit/test_a.py::test_other is not defined" in suite.run("--long", code=pytest.ExitCode.USAGE_ERROR)


TIMED = """
import pytest, time

@pytest.fixture(scope="module")
def run(): time.sleep(0.4)

@pytest.mark.parametrize("case", [1, 2])
def test_cases(case, run): time.sleep(0.2)

def test_reader(run): pass

@pytest.mark.parametrize("case", ["chosen", "omitted"])
def test_partly(case): pass

def test_failing(): 1 / 0

def test_skipped(): pytest.skip()

def test_omitted(): pass
"""


@pytest.mark.parametrize("processes", [0, 1])
def test_recording_changes_only_the_functions_that_ran_whole(suite, processes):
    unchanged = {f"tests/test_a.py::test_{name}": (900, 0) for name in ("partly", "failing", "skipped", "omitted")}
    names = [*unchanged, "tests/test_a.py::test_cases", "tests/test_a.py::test_gone"]
    suite.write({"test_a.py": TIMED, "durations.txt": "".join(f"{name} 900\n" for name in names)})
    suite.run("-p", "xdist.plugin", f"-n{processes}", "tests", "--record", "-k", "not omitted", code=1)
    rows = [line.split() for line in suite.durations.read_text().splitlines()[1:]]
    assert rows == sorted(rows)
    found = {function: durations.Duration(*map(float, seconds)) for function, *seconds in rows}
    cases, reader = (found.pop(f"tests/test_a.py::test_{name}") for name in ("cases", "reader"))
    assert found == unchanged
    assert 0.4 <= cases.own < 900
    assert cases.shared == reader.shared >= 0.4


def test_shared_fixtures_count_once_for_their_file():
    readers = {f"tests/test_a.py::test_{name}": durations.Duration(1, 10) for name in "xyz"}
    assert durations.seconds_by_file(readers) == {"tests/test_a.py": 13}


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
        ("--long --record", ["python -m pytest --long --record"]),
        ("-x tests/test_a.py::test_b", ["python -m pytest --numprocesses=0 -x tests/test_a.py::test_b"]),
        ("./tests/test_a.py --quick", ["python -m pytest --numprocesses=0 ./tests/test_a.py --quick"]),
    ],
)
def test_script_runs_what_its_arguments_ask_for(tmp_path, arguments, calls):
    for folder in ("scripts", "tests", ".venv/bin"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "tests/test_a.py").touch()
    for name in ("test", "in_memory.sh"):
        shutil.copy(ROOT / "scripts" / name, tmp_path / "scripts")
    (tmp_path / "scripts/venv").symlink_to(shutil.which("true"))
    for name in ("ruff", "lint-imports", "mypy", "python"):
        (program := tmp_path / ".venv/bin" / name).write_text(f'#!/bin/sh\necho {name} "$@" >> calls\n')
        program.chmod(0o755)
    subprocess.run([tmp_path / "scripts/test", *arguments.split()], check=True, capture_output=True)
    assert sorted((tmp_path / "calls").read_text().splitlines()) == sorted(calls)


@pytest.mark.parametrize("failing", ["", "scripts/test --long", "scripts/soak", "scripts/venv"])
def test_ci_runs_both_tiers_and_every_job_and_reports_each_failure(tmp_path, failing):
    stub = '#!/bin/sh\necho "$0 $*" >> calls\n[ -z "$FAILING" ] || [ "${FAILING#* }" != "$1" -a "$FAILING" != "$0" ]\n'
    scripts = [f"scripts/{name}" for name in ("venv", "docs", "test", "soak", "devices")]
    for name in (
        *scripts,
        ".ci/tools",
        ".ci/containers",
        ".ci/floors",
        ".ci/workflows",
        ".venv/a",
        "tests/durations.txt",
    ):
        (program := tmp_path / name).parent.mkdir(exist_ok=True)
        program.write_text(stub)
        program.chmod(0o755)
    shutil.copy(ROOT / ".ci/run", tmp_path / ".ci")
    environment = os.environ | {"FAILING": failing}
    done = subprocess.run(
        [tmp_path / ".ci/run", "--record"], env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == done.stdout.count("FAILED") == bool(failing)
    assert re.search(r"^ +\d+  libraries", done.stdout, re.MULTILINE)
    calls = [line.strip() for line in (tmp_path / "calls").read_text().splitlines()]
    tiers = [("--long" in call, call.endswith("--record")) for call in calls if call.startswith("scripts/test")]
    if failing == "scripts/venv":
        assert tiers == []
    else:
        assert tiers == [(False, True), (True, True)]
        assert {"scripts/soak states", ".ci/containers", ".ci/floors", ".ci/workflows"} <= set(calls)
