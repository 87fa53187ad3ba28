"""`scripts/lan` handles settings and failures, with a mock of Docker. `tests/environments` runs it on real engines."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.machines import require_linux

pytestmark = pytest.mark.long

HOME = "/home/node"
ROOT = Path(__file__).parent.parent
BUILT_FROM = "Dockerfile", ".dockerignore", "constraints.txt", "pyproject.toml", "setup.py", "protocols"

DOCKER = """#!/bin/sh
printf '%s\\n' "$*" >> calls
case "$*" in
  *" -T "*) ;;
  compose*" run "* | compose*" exec "*) [ -t 0 ] || [ ! -t 1 ] || exit 1 ;; # "the input device is not a TTY"
esac
case "$*" in
  *" config --format json") cat settings.json ;;
  *chown*) ls home ;;
  *" gather") cat gathered ;;
  *" build node") echo "$P2PNODE_SOURCE" > label; cp .requirements.tar built ;;
  *Labels*) cat label ;;
  *" ps --quiet node") cat node ;;
  *" ps "*--status*) echo another-command ;;
  *" down") : > node ;;
  "stop "*) : > node ;;
  *--force-recreate) echo new > node; [ ! -e corrected ] || cp corrected status ;;
  *" up "*) [ -e crashes ] || [ -s node ] || echo new > node ;;
  *Config.User*) echo 0:0 ;;
  *RestartCount*) cat restarts ;;
  *StartedAt*) echo 2020-01-01T00:00:00.123456789Z ;;
  "exec "*" status "*) cat status ;;
  "exec "*" runs "*) sed s/run_state/state/ status ;;
  *"--entrypoint p2pnode"*) [ ! -e fails ] ;;
esac
"""


@pytest.fixture
def clone(tmp_path):
    require_linux()
    for folder in ("scripts", "bin", "files", "home", "p2pnode"):
        (tmp_path / folder).mkdir()
    shutil.copy(ROOT / "scripts/lan", tmp_path / "scripts")
    shutil.copy(ROOT / "compose.lan.yaml", tmp_path)
    for name in (*BUILT_FROM, "home/genesis.json", "node", "status", "gathered"):
        (tmp_path / name).touch()
    for name in ("scripts/lan_requirements.py", "restarts"):
        (tmp_path / name).write_text("0")
    for name, text in (("docker", DOCKER), ("sleep", "#!/bin/sh")):
        (tmp_path / "bin" / name).write_text(text)
        (tmp_path / "bin" / name).chmod(0o755)
    return tmp_path


def lan(clone, *words, folder="files", user="0:0", stdin=subprocess.DEVNULL, stdout=subprocess.PIPE):
    """Runs the script with these settings of Compose, which doubles a dollar sign and escapes `&`."""
    bind = {"type": "bind", "source": str(clone / folder).replace("$", "$$"), "target": "/files"}
    node = {"user": user, "volumes": [{"source": "home", "target": "/home/node"}, bind]}
    (clone / "settings.json").write_text(json.dumps({"services": {"node": node}}, indent=2).replace("&", "\\u0026"))
    (clone / "calls").write_text("")
    environment = {"PATH": f"{clone / 'bin'}:{os.environ['PATH']}"}
    streams = {"stdin": stdin, "stdout": stdout, "stderr": subprocess.PIPE}
    done = subprocess.run([clone / "scripts/lan", *words], env=environment, text=True, check=False, **streams)
    return done.returncode, done.stderr


@pytest.mark.parametrize("folder", ["study", "a b", "R&D", "cost$", 'the "first"', "back\\slash", "it's", "%s"])
def test_requirements_of_any_folder_reach_the_build(clone, folder):
    (clone / folder).mkdir()
    (clone / folder / "requirements.txt").write_text("pandas\n")
    assert lan(clone, "status", folder=folder, user="501:20")[0] == 0
    assert f"--volume {clone / folder}:/files:ro,z --workdir /files --user 501:20 " in (clone / "calls").read_text()
    assert "/home/node 501:20\n" in (clone / "calls").read_text()


@pytest.mark.parametrize("command", ["start", "status", "doctor", "export"])
def test_machine_without_a_network_is_told_how_to_enter_one(clone, command):
    (clone / "home/genesis.json").unlink()
    code, said = lan(clone, command)
    assert (code, "scripts/lan invite" in said) == (2, True)


def test_image_is_built_again_only_if_a_gathered_file_changes(clone):
    (clone / "files/requirements.txt").write_text("-r base.txt")
    for content, builds in (("pandas", True), ("pandas", False), ("polars", True)):
        (clone / "gathered").write_text(content)
        assert ("building" in lan(clone, "status")[1]) == builds
        assert (clone / "built").read_text() == content
    assert not (clone / ".requirements.tar").exists()
    (clone / "gathered").unlink()
    code, said = lan(clone, "status")
    assert (code, "was not read" in said, "building" in said) == (2, True, False)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("P2PNODE_GRUP=7", "P2PNODE_GRUP is no setting"),
        ("export P2pnode_group=7", "as P2PNODE_GROUP"),
        ("G\0P\0U\0", "UTF-16"),
        ("gpu = all", "gpu is no setting"),
        ("# a remark\rP2PNODE_GROUP=7", "carriage return"),
    ],
)
def test_misspelt_setting_is_refused(clone, line, cause):
    (clone / ".env").write_text(f"P2PNODE_GPU=a\r\n# P2PNODE_OLD=1\ngpu_of_another_program=1\n{line}\n")
    code, said = lan(clone, "start")
    assert (code, cause in said) == (2, True)


def test_link_in_the_containers_folder_is_not_followed(clone):
    (clone / "study").mkdir()
    (clone / "study/requirements.txt").symlink_to(clone / "setup.py")
    code, said = lan(clone, "status", folder="study")
    assert (code, "is a link" in said) == (2, True)
    assert not (clone / "built").exists()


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


TRAINING = {"failure": None, "run_state": "running", "script_state": None}
FINISHED = {"failure": None, "run_state": "finished", "script_state": "finished"}
FAILED = {"failure": "exit code 1", "run_state": "finished", "script_state": "failed"}


def run_node(clone, status):
    (clone / "node").write_text("old")
    (clone / "status").write_text(json.dumps(status, indent=2))


def actions(clone):
    """Returns what the last command has done to the node, and the commands of p2pnode that it has run."""
    pattern = r"(?m)^(stop|start) old| (down|up)\b|(?:entrypoint p2pnode node|node p2pnode) (.*)"
    return ["".join(groups) for groups in re.findall(pattern, (clone / "calls").read_text())]


def test_failed_script_starts_again_and_counts_as_started_only_once_it_is_corrected(clone):
    run_node(clone, FAILED)
    code, said = lan(clone, "start")
    assert (code, "started" in said) == (1, False)
    (clone / "corrected").write_text(json.dumps(FINISHED))
    code, said = lan(clone, "start")
    assert (code, "started" in said) == (0, True)


@pytest.mark.parametrize(("restarts", "is_edited", "node"), [(0, True, "old"), (1, False, "old"), (1, True, "new")])
def test_training_node_restarts_only_if_its_code_was_corrected_after_a_crash(clone, restarts, is_edited, node):
    run_node(clone, TRAINING)
    (clone / "restarts").write_text(str(restarts))
    (clone / "files/train.py").touch()
    os.utime(clone / "files/train.py", None if is_edited else (0, 0))
    code, said = lan(clone, "start")
    assert (code, (clone / "node").read_text().strip()) == (0, node)
    assert ("scripts/lan stop" in said) == ("started" not in said) == (node == "old")


@pytest.mark.parametrize(
    ("typed", "inside"),
    [
        ("start -- python train.py", f"run {HOME} -- python train.py"),
        ("next approve -- a -h 8", f"next approve {HOME} -- a -h 8"),
    ],
)
def test_command_stops_only_a_finished_node_and_never_leaves_it_off(clone, typed, inside):
    run_node(clone, TRAINING)
    assert (lan(clone, *typed.split())[0], actions(clone)) == (2, [])
    run_node(clone, FINISHED)
    assert (lan(clone, *typed.split())[0], actions(clone)) == (0, ["stop", inside, "down", "up"])
    run_node(clone, FINISHED)
    (clone / "fails").touch()
    assert (lan(clone, *typed.split())[0], actions(clone)) == (1, ["stop", inside, "start"])


def test_node_that_does_not_start_leaves_no_container_for_the_next_reboot(clone):
    (clone / "crashes").touch()
    (clone / "status").unlink()
    code, said = lan(clone, "start")
    assert (code, "does not start" in said, actions(clone)) == (1, True, ["up", "down"])
    assert re.search(r"(?s) logs .* down", (clone / "calls").read_text())


def test_container_of_another_command_is_not_the_node(clone):
    assert lan(clone, "join", "--yes", "invitation")[0] == 0


def test_printed_path_is_taken_as_an_argument(clone):
    lan(clone, "p2pnode", "predict", "files/model.safetensors", clone / "files/a.csv", "--out", "b.csv")
    assert actions(clone) == ["predict /files/model.safetensors /files/a.csv --out b.csv"]


def test_script_explains_the_paths_and_commands_of_messages(clone):
    (clone / "study").mkdir()
    assert "/files is study, and HOME is /home/node" in lan(clone, "status", folder="study")[1]
    run_node(clone, TRAINING)
    assert lan(clone, "p2pnode", "members", "approve", HOME, "12ab") == (0, "")
    assert actions(clone) == [f"members approve {HOME} 12ab"]


@pytest.mark.parametrize("is_typed", [True, False])
@pytest.mark.parametrize("words", [["start", "--", "python", "train.py"], ["status"], ["show", "result.json"]])
@pytest.mark.parametrize("node_runs", [True, False])
def test_command_runs_at_a_terminal_whatever_its_input_is(clone, node_runs, words, is_typed):
    run_node(clone, FINISHED)
    if not node_runs:
        (clone / "node").write_text("")
    screen, terminal = os.openpty()
    with os.fdopen(screen), os.fdopen(terminal):
        code, said = lan(clone, *words, stdin=terminal if is_typed else subprocess.DEVNULL, stdout=terminal)
    assert code == 0, said
    *_, call = (line for line in (clone / "calls").read_text().splitlines() if f" {HOME}" in line and "compose" in line)
    assert (" -T " in call) == (not is_typed or "--" in words), "a user's answers need the terminal"
