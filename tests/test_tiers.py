"""Each test is in one tier, each change runs the tests of the promises, and the scripts and CI run what they should."""

import ast
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml

from tests import slowest_files
from tests.tiers import STARTED_FIRST, latest_tier, tier_of_file

ROOT = Path(__file__).parents[1]

NEVER_LONG = (
    "laws/test_*.py",
    "faults/test_*.py",
    "sabotage/test_*.py",
    "regressions/test_*.py",
    "protocols/**/test_*.py",
    "p2pnode/node/steps/test_*.py",
    "p2pnode/node/test_core.py",
    "p2pnode/node/**/test_*driver.py",
    "p2pnode/node/runtime/test_event_loop.py",
    "p2pnode/config/identity/test_*.py",
    "p2pnode/storage/test_*.py",
    "drivers/test_*.py",
    "simulation/test_drivers.py",
    "nodes/test_restarts.py::test_crashed_node_resumes_in_its_last_step_with_the_same_proposals",
    "nodes/test_restarts.py::test_vector_signed_before_a_crash_is_sent_again_not_recomputed",
    "p2pnode/testbed/simulation/test_network.py::test_crash_loses_later_actions_but_nothing_durable",
    "simulation/test_sweeps.py",
    "simulation/test_contraction.py::test_worst_contraction_of_trimmed_mean_equals_the_stated_one",
    "simulation/test_rounds.py::test_quorum_that_is_wrong_by_one_is_caught",
    "e2e/test_testnet.py::test_testnet_survives_and_proves_the_default_attack",
    "e2e/test_testnet.py::test_testnet_of_consensus_certifies_one_model_under_attack",
)
"""These files and functions below `tests/` guard the safety of a node. They run for each change, whatever they cost."""

NEVER_NIGHTLY = (
    "search/test_*.py",
    "releases/test_*.py",
    "fuzz/test_*.py",
    "nodes/test_restarts.py",
    "nodes/test_rounds.py",
    "e2e/test_testnet.py",
    "e2e/test_perturb.py",
    "e2e/test_tutorials.py",
    "e2e/test_machines.py",
    "e2e/test_hospitals.py",
    "e2e/test_consortium.py",
)
"""These guard the other promises: they search states, open earlier releases, crash nodes, and follow the tutorials."""


def functions_in(file):
    """Returns the tier of each test function of the file. It may have further cases in a later tier."""

    def tier(function):
        markers = (ast.unparse(one).removeprefix("pytest.mark.") for one in function.decorator_list)
        return latest_tier({tier_of_file(file), *markers})

    nodes = ast.parse(file.read_text("utf-8")).body
    return {one.name: tier(one) for one in nodes if isinstance(one, ast.FunctionDef) and one.name.startswith("test_")}


@pytest.mark.parametrize("tests", [*NEVER_LONG, *NEVER_NIGHTLY])
def test_tests_of_safety_are_quick_and_those_of_other_promises_run_for_each_change(tests):
    allowed = {"quick"} if tests in NEVER_LONG else {"quick", "long"}
    pattern, _, function = tests.partition("::")
    files = list(ROOT.glob(f"tests/{pattern}"))
    assert files
    for file in files:
        tiers = functions_in(file)
        assert [name for name in ([function] if function else tiers) if tiers[name] not in allowed] == [], file


def test_quick_tier_has_tests_of_every_package():
    """The folders of `tests/p2pnode` mirror the packages."""
    folders = {file.parent for file in ROOT.glob("tests/p2pnode/**/test_*.py")} | {ROOT / "tests/benchmarks"}
    folders.remove(ROOT / "tests/p2pnode/node/final_weights")  # all its tests load Transformers
    for folder in folders:
        assert any("quick" in functions_in(file).values() for file in folder.glob("test_*.py")), folder


def test_paths_that_start_first_exist():
    assert [path for path in STARTED_FIRST if not (ROOT / path).exists()] == []


PROJECT = {
    "pytest.ini": "[pytest]\ntestpaths = tests",
    "tests/a/test_a.py": "import pytest\ndef test_plain(): pass\n@pytest.mark.long\ndef test_marked(): pass",
    "tests/e2e/test_b.py": "import pytest\npytestmark = pytest.mark.long\nprint('imported')\ndef test_file(): pass\n"
    "@pytest.mark.parametrize('seed', [1, pytest.param(2, marks=pytest.mark.nightly)])\ndef test_seed(seed): pass",
    "tests/test_c.py": "import pytest\npytestmark = [pytest.mark.nightly]\nprint('heavy')\n"
    "@pytest.mark.long\ndef test_both(): pass",
}


@pytest.mark.parametrize(
    ("arguments", "names"),
    [
        ("", "plain"),
        ("--long", "file seed[1] marked"),
        ("--nightly", "seed[2] both"),
        ("tests", "file seed[1] seed[2] plain marked both"),
        ("--quick tests", "plain"),
    ],
)
def test_markers_choose_the_tests_and_the_longest_files_start_first(tmp_path, arguments, names):
    for name, text in PROJECT.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    shutil.copy(ROOT / "tests/tiers.py", tmp_path / "conftest.py")
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-srp", *arguments.split()]
    out = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert re.findall(r"^PASSED \S+::test_(\S+)", out, re.MULTILINE) == names.split()
    assert ("imported" in out, "heavy" in out) == ("seed" in names, "both" in names)


def test_slowest_files_are_listed_with_the_time_of_their_fixtures(monkeypatch):
    def report(test, when, seconds):
        return pytest.TestReport(test, (test, 0, ""), {}, "passed", None, when, duration=seconds)

    calls = [report("a.py::one", "call", 1), report("b.py::one", "call", 3), report("c.py::one", "call", 1)]
    terminal = Mock(stats={"passed": calls, "": [report("c.py::two", "setup", 5)], "warnings": [object()]})
    monkeypatch.setattr(slowest_files, "LISTED", 2)
    slowest_files.pytest_terminal_summary(terminal)
    assert [" ".join(call.args[0].split()) for call in terminal.line.mock_calls] == [
        "6 s 60.0 % c.py",
        "3 s 30.0 % b.py",
    ]


def test_github_runs_two_tiers_for_every_push_and_all_checks_each_night_and_for_a_release():
    workflow = yaml.load((ROOT / ".github/workflows/test.yml").read_text(), yaml.BaseLoader)
    assert not workflow["on"]["push"], "no filter leaves out a branch or a path"
    commands = [step.get("run") for step in workflow["jobs"]["test"]["steps"]]
    assert commands[-2:] == ["scripts/test", "scripts/test --long"]
    everything = workflow["jobs"]["all"]
    assert everything["steps"][-1]["run"] == ".ci/run --all"
    assert workflow["on"]["schedule"][0]["cron"].endswith(" * * *")
    assert {"github.event_name == 'schedule'", "github.ref_type == 'tag'"} <= set(everything["if"].split(" || "))


LINTERS = ["lint-imports", "mypy", "ruff check", "ruff format --check"]
QUICK = "python -m pytest --numprocesses=2"


@pytest.mark.parametrize(
    ("arguments", "calls"),
    [
        ("", [*LINTERS, QUICK]),
        ("-k tests/none", [*LINTERS, f"{QUICK} -k tests/none"]),
        ("tests/", [*LINTERS, f"{QUICK} tests/"]),
        ("--ignore tests/test_a.py", [*LINTERS, f"{QUICK} --ignore tests/test_a.py"]),
        ("--deselect tests/test_a.py::test_b", [*LINTERS, f"{QUICK} --deselect tests/test_a.py::test_b"]),
        ("--quick", [*LINTERS, f"{QUICK} --quick"]),
        ("--nightly", ["python -m pytest --numprocesses=2 -o faulthandler_timeout=1800 --nightly"]),
        ("--long -x", ["python -m pytest --numprocesses=4 --long -x"]),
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


TIER_JOBS = ["scripts/test -x", "scripts/test --long -x", "scripts/test --nightly -x"]
EACH_CHANGE = {*TIER_JOBS[:2], ".ci/workflows"}
ALL_JOBS = {*EACH_CHANGE, *TIER_JOBS, "scripts/soak states", "scripts/devices", ".ci/containers", ".ci/floors"}


@pytest.mark.parametrize(
    ("arguments", "failing", "jobs"),
    [
        ("-x", "", EACH_CHANGE),
        ("-x", ".ci/workflows", EACH_CHANGE),
        ("-x", "scripts/test --long -x", EACH_CHANGE),
        ("-x --all", "", ALL_JOBS),
        ("--all -x", "scripts/venv dev,ray", set()),
        ("--all -x", "scripts/test -x", {"scripts/test -x"}),
        *(("--all -x", job, ALL_JOBS) for job in sorted(ALL_JOBS - {"scripts/test -x"})),
    ],
)
def test_ci_begins_with_the_quick_checks_and_reports_each_failure(tmp_path, arguments, failing, jobs):
    stub = """#!/bin/sh
    call=$(echo "$0" "$@" | sed 's/ -p tests.skips --listed-skips-only//')
    echo "$call" >> calls
    [ "$call" != "$FAILING" ]
    """
    scripts = [f"scripts/{name}" for name in ("venv", "docs", "test", "soak", "devices")]
    for name in (*scripts, ".ci/tools", ".ci/containers", ".ci/floors", ".ci/workflows", ".venv/a"):
        (program := tmp_path / name).parent.mkdir(exist_ok=True)
        program.write_text(stub)
        program.chmod(0o755)
    command = [shutil.copy(ROOT / ".ci/run", tmp_path / ".ci"), *arguments.split()]
    done = subprocess.run(command, env=os.environ | {"FAILING": failing}, capture_output=True, text=True, check=False)
    assert done.returncode == done.stdout.count("FAILED") == bool(failing)
    assert re.search(r"^ +\d+  libraries", done.stdout, re.MULTILINE)
    ran = [call for call in (tmp_path / "calls").read_text().splitlines() if call in ALL_JOBS]
    assert sorted(ran) == sorted(jobs)
    assert ran[:1] in ([], TIER_JOBS[:1])
