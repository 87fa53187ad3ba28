"""`scripts/lan` handles odd settings, here with a mock of Docker. `tests/environments` runs it on real engines."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.machines import require_linux

pytestmark = pytest.mark.long

ROOT = Path(__file__).parent.parent
BUILT_FROM = "Dockerfile", ".dockerignore", "constraints.txt", "pyproject.toml", "setup.py", "p2pnode", "protocols"

DOCKER = """#!/bin/sh
printf '%s\\n' "$*" >> calls
case "$*" in
  *" config --format json") cat settings.json ;;
  *chown*) ls home ;;
esac
"""


@pytest.fixture
def clone(tmp_path):
    require_linux()
    for folder in ("scripts", "bin", "files", "home"):
        (tmp_path / folder).mkdir()
    shutil.copy(ROOT / "scripts/lan", tmp_path / "scripts")
    shutil.copy(ROOT / "compose.lan.yaml", tmp_path)
    for name in (*BUILT_FROM, "home/genesis.json"):
        (tmp_path / name).touch()
    (tmp_path / "bin/docker").write_text(DOCKER)
    (tmp_path / "bin/docker").chmod(0o755)
    return tmp_path


def lan(clone, *words, folder="files", user="0:0"):
    """Runs the script with these settings of Compose, which doubles a dollar sign and escapes `&`."""
    bind = {"type": "bind", "source": str(clone / folder).replace("$", "$$"), "target": "/files"}
    node = {"user": user, "volumes": [{"source": "home", "target": "/home/node"}, bind]}
    (clone / "settings.json").write_text(json.dumps({"services": {"node": node}}, indent=2).replace("&", "\\u0026"))
    environment = {"PATH": f"{clone / 'bin'}:{os.environ['PATH']}"}
    done = subprocess.run([clone / "scripts/lan", *words], env=environment, capture_output=True, text=True, check=False)
    return done.returncode, done.stderr


@pytest.mark.parametrize("folder", ["study", "a b", "R&D", "cost$", 'the "first"', "back\\slash", "it's", "%s"])
def test_requirements_of_any_folder_reach_the_build(clone, folder):
    (clone / folder).mkdir()
    (clone / folder / "requirements.txt").write_text("pandas\n")
    assert lan(clone, "status", folder=folder, user="501:20")[0] == 0
    assert (clone / ".requirements.txt").read_text() == "pandas\n"
    assert "/home/node 501:20\n" in (clone / "calls").read_text()


@pytest.mark.parametrize("command", ["start", "status", "doctor", "export"])
def test_machine_without_a_network_is_told_how_to_enter_one(clone, command):
    (clone / "home/genesis.json").unlink()
    code, said = lan(clone, command)
    assert (code, "scripts/lan invite" in said) == (2, True)


def test_misspelt_setting_is_refused(clone):
    (clone / ".env").write_text("P2PNODE_GPU=a\n# P2PNODE_OLD=1\nP2PNODE_GRUP=7\n")
    code, said = lan(clone, "start")
    assert (code, "P2PNODE_GRUP is no setting" in said) == (2, True)


def test_link_in_the_containers_folder_is_not_followed(clone):
    (clone / "study").mkdir()
    (clone / "study/requirements.txt").symlink_to(clone / "setup.py")
    code, said = lan(clone, "status", folder="study")
    assert (code, "is a link" in said) == (2, True)
    assert not (clone / ".requirements.txt").exists()


@pytest.mark.parametrize("line", ["P2PNODE_USER=5:5", " export P2PNODE_USER=5:5", "\ufeffP2PNODE_USER=5:5"])
def test_users_own_choice_of_a_user_stays(clone, line):
    (clone / ".env").write_text(line)
    assert lan(clone, "status")[0] == lan(clone, "stop", "--volumes")[0] == 0
    assert (clone / ".env").read_text() == line


def test_chosen_user_is_never_root_and_lasts_as_long_as_the_home(clone):
    (clone / ".env").write_text("P2PNODE_GROUP=7")
    assert lan(clone, "status")[0] == lan(clone, "stop")[0] == 0
    assert (clone / ".env").read_text().startswith(f"P2PNODE_GROUP=7\nP2PNODE_USER={os.getuid() or 10001}:")
    assert lan(clone, "stop", "--volumes")[0] == 0
    assert (clone / ".env").read_text() == "P2PNODE_GROUP=7\n"
