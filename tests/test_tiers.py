"""Each test is in one tier, the quick tier has the tests of safety, and the scripts and CI run what they should."""

import ast
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.tiers import STARTED_FIRST, is_long_file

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


def functions_in(file):
    """Returns for each test function of the file whether it is quick. It may have further cases that are long."""
    return {
        node.name: not is_long_file(file) and "pytest.mark.long" not in map(ast.unparse, node.decorator_list)
        for node in ast.parse(file.read_text("utf-8")).body
        if isinstance(node, ast.FunctionDef) and node.name.startswith("test_")
    }


@pytest.mark.parametrize("tests", NEVER_LONG)
def test_quick_tier_has_the_tests_of_safety(tests):
    pattern, _, function = tests.partition("::")
    files = list(ROOT.glob(f"tests/{pattern}"))
    assert files
    for file in files:
        is_quick = functions_in(file)
        assert [name for name in ([function] if function else is_quick) if not is_quick[name]] == [], file


def test_quick_tier_has_tests_of_every_package():
    """The folders of `tests/p2pnode` mirror the packages."""
    folders = {file.parent for file in ROOT.glob("tests/p2pnode/**/test_*.py")} | {ROOT / "tests/benchmarks"}
    folders.remove(ROOT / "tests/p2pnode/node/final_weights")  # all its tests load Transformers
    for folder in folders:
        assert any(any(functions_in(file).values()) for file in folder.glob("test_*.py")), folder


def test_paths_that_start_first_exist():
    assert [path for path in STARTED_FIRST if not (ROOT / path).exists()] == []


PROJECT = {
    "pytest.ini": "[pytest]\ntestpaths = tests",
    "tests/a/test_a.py": "import pytest\ndef test_plain(): pass\n@pytest.mark.long\ndef test_marked(): pass",
    "tests/e2e/test_b.py": "import pytest\npytestmark = pytest.mark.long\nprint('imported')\ndef test_file(): pass",
}


@pytest.mark.parametrize(
    ("arguments", "names"),
    [("", "plain"), ("--long", "file marked"), ("tests", "file plain marked"), ("--quick tests", "plain")],
)
def test_markers_choose_the_tests_and_the_longest_files_start_first(tmp_path, arguments, names):
    for name, text in PROJECT.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    shutil.copy(ROOT / "tests/tiers.py", tmp_path / "conftest.py")
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-srp", *arguments.split()]
    out = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert re.findall(r"^PASSED \S+::test_(\S+)", out, re.MULTILINE) == names.split()
    assert ("imported" in out) == ("file" in names)


def test_github_runs_both_tiers_for_every_push():
    workflow = yaml.load((ROOT / ".github/workflows/test.yml").read_text(), yaml.BaseLoader)
    assert not workflow["on"]["push"], "no filter leaves out a branch or a path"
    commands = [step.get("run") for step in workflow["jobs"]["test"]["steps"]]
    assert commands[-2:] == ["scripts/test", "scripts/test --long"]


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
        ("--long -x", ["python -m pytest --long -x"]),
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
    for name in (*scripts, ".ci/tools", ".ci/containers", ".ci/floors", ".ci/workflows", ".venv/a"):
        (program := tmp_path / name).parent.mkdir(exist_ok=True)
        program.write_text(stub)
        program.chmod(0o755)
    shutil.copy(ROOT / ".ci/run", tmp_path / ".ci")
    environment = os.environ | {"FAILING": failing}
    done = subprocess.run([tmp_path / ".ci/run", "-x"], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == done.stdout.count("FAILED") == bool(failing)
    assert re.search(r"^ +\d+  libraries", done.stdout, re.MULTILINE)
    calls = [line.strip() for line in (tmp_path / "calls").read_text().splitlines()]
    tiers = [("--long" in call, call.endswith("-x")) for call in calls if call.startswith("scripts/test")]
    if failing == "scripts/venv":
        assert tiers == []
    else:
        assert tiers == [(True, True), (False, True)]
        assert {"scripts/soak states", ".ci/containers", ".ci/floors", ".ci/workflows"} <= set(calls)
