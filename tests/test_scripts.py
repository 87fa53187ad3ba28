"""`scripts/venv` makes the environment, and reports what is missing with a remedy."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long


ROOT = Path(__file__).parent.parent

# Replaces Python without a network. $AGE is its age, $LACKS the step that fails, $CALLS a log of its arguments.
PYTHON = """#!/usr/bin/env bash
echo "$*" >> "$CALLS"
case "$*" in
  *"import p2pnode"*) [ "${LACKS:-}" != library ] ;;
  -c*) [ "${AGE:-new}" = new ] && ! [ -e "$0.old" ] && echo "$0" ;;
  --version) echo Python 3.9.2 ;;
  "-m venv"*) mkdir -p .venv/bin && cp "$0" .venv/bin/python && [ "${LACKS:-}" != venv ] && touch .venv/pip ;;
  "-m pip --version") [ -e .venv/pip ] ;;
  "-m pip install"*) [ "${LACKS:-}" != network ] && echo "#!$PWD/.venv/bin/python" > .venv/bin/p2pnode ;;
esac
"""


class Project:
    """A copy of the files that `scripts/venv` reads, and the replacement of Python."""

    def __init__(self, folder):
        self.folder = folder / "a project"
        (self.folder / "scripts").mkdir(parents=True)
        for name in ("scripts/venv", "scripts/python", ".python-version", "pyproject.toml", "constraints.txt"):
            shutil.copy(ROOT / name, self.folder / name)
        self.python = folder / "python"
        self.python.write_text(PYTHON)
        self.python.chmod(0o755)
        self.calls = folder / "calls"

    def venv(self, *arguments, **settings):
        """Run it. Returns its exit code, its messages, and the calls of Python."""
        self.calls.write_text("")
        environment = {"PATH": os.environ["PATH"], "PYTHON": str(self.python), "CALLS": str(self.calls), **settings}
        command = [str(self.folder / "scripts/venv"), *arguments]
        ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
        assert ended.stdout == ""
        return ended.returncode, ended.stderr, self.calls.read_text()


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


@pytest.mark.parametrize(
    ("settings", "code", "message", "new_environment"),
    [
        ({"AGE": "old"}, 2, "need Python 3.14, and {python} is Python 3.9.2. Remedy:", True),
        ({"PYTHON": "nosuchpython"}, 2, "there is no nosuchpython. Remedy:", True),
        ({"LACKS": "venv"}, 2, "no environment to install into: see above. Remedy:", True),
        ({"LACKS": "network"}, 1, "p2pnode is not installed: see above. Remedy:", False),
    ],
)
def test_failure_is_reported_with_a_remedy_and_the_next_run_recovers(project, settings, code, message, new_environment):
    ended, errors, _ = project.venv(**settings)
    assert ended == code
    assert message.format(python=project.python) in errors
    assert "command not found" not in errors
    ended, _, calls = project.venv()
    assert ended == 0
    assert ("-m venv" in calls) == new_environment
    assert "-m pip install" in calls


def test_environment_of_another_python_is_replaced(project):
    project.venv()
    (project.folder / ".venv/bin/python.old").touch()
    (project.folder / ".python-version").write_text("3.99\n")
    assert "-m venv --clear" in project.venv()[2]


@pytest.mark.parametrize("name", ["python3", "python{version}"])
@pytest.mark.parametrize("fits", [True, False])
def test_python_is_chosen_by_its_version_under_either_name(project, tmp_path, name, fits):
    version = f"3.{sys.version_info.minor + (not fits)}"
    (project.folder / ".python-version").write_text(f"{version}\n")
    (programs := tmp_path / "bin").mkdir()
    for tool in ("bash", "cat", "dirname"):
        (programs / tool).symlink_to(shutil.which(tool))
    (python := programs / name.format(version=version)).symlink_to(sys.executable)
    if fits and name != "python3":
        (programs / "python3").symlink_to(shutil.which("true"))  # would be taken if it were asked first
    command = [project.folder / "scripts/python"]
    done = subprocess.run(command, env={"PATH": str(programs)}, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == ((0, f"{python}\n") if fits else (2, ""))
    assert (f"need Python {version}" in done.stderr) != fits


def test_files_that_name_a_python_name_that_of_the_scripts():
    version = (ROOT / ".python-version").read_text().strip()
    assert f'requires-python = ">={version}"' in (ROOT / "pyproject.toml").read_text()
    for name in ("Dockerfile", ".github/workflows/test.yml", "README.md", "docs/start/install.md"):
        assert set(re.findall(r"(?i)python[: ]?(3\.\d+)", (ROOT / name).read_text())) == {version}


def test_library_that_the_system_lacks_is_reported_once(project):
    ended, errors, _ = project.venv(LACKS="library")
    assert ended == 1
    assert "p2pnode is installed, but cannot be loaded: see above. Remedy:" in errors
    assert project.venv(LACKS="library") == (0, "", "")


def test_project_is_installed_again_only_when_its_requirements_change(project):
    assert "-m venv" in project.venv("dev,ray")[2]
    assert project.venv("dev,ray")[1:] == project.venv("dev")[1:] == project.venv()[1:] == ("", "")
    (project.folder / "constraints.txt").write_text("torch==3\n")
    _, _, calls = project.venv()
    assert "-m pip install" in calls
    assert "-m venv" not in calls


@pytest.mark.parametrize("move", [shutil.move, shutil.copytree])
def test_moved_or_copied_project_gets_a_new_environment(project, tmp_path, move):
    project.venv()
    move(project.folder, tmp_path / "elsewhere")
    project.folder = tmp_path / "elsewhere"
    _, _, calls = project.venv()
    assert "-m venv --clear" in calls
    assert str(tmp_path / "elsewhere") in (project.folder / ".venv/bin/p2pnode").read_text()
