"""One node as a process: exit codes, signals and the last log line."""

import errno
import getpass
import json
import os
import signal
import subprocess
import sys
import time

import pytest

from p2pnode.config.changes import ChangeDocument
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity import keys
from p2pnode.config.identity.keys import NodeKey, no_passphrase
from p2pnode.config.identity.passphrase import passphrase_prompt
from p2pnode.errors import EXIT_FAILED, EXIT_GOOD, ConfigError, DiskError
from p2pnode.node.core import NodeCore
from p2pnode.node.events import GiveUp
from p2pnode.node.membership.decisions import save_memory
from p2pnode.node.runtime import process
from p2pnode.node.runtime.build import build_node
from p2pnode.node.runtime.event_loop import NodeRuntime
from p2pnode.node.runtime.process import run_node
from p2pnode.protocols.reconfiguration import Memory
from p2pnode.storage.proposals import approve
from p2pnode.training.tasks.user_task import _built
from tests.loopback import found_network
from tests.machines import require_linux
from tests.own_code import found_own
from tests.p2pnode.monitoring.test_tensorboard import series
from tests.raising import raises

pytestmark = pytest.mark.long


OWN_TASK = """
import p2pnode, torch
from p2pnode.training.tasks.task import build, digits_network
def fail(when):
    if when == "{when}":
        raise {error}
def model():
    fail("model")
    return digits_network()
calls = []
def loss(outputs, labels):
    calls.append(outputs)
    if len(calls) > 10:  # after the rehearsal
        fail("loss")
    return torch.nn.functional.cross_entropy(outputs, labels)
def data():
    return build("digits", None).train.tensors
task = p2pnode.task(model, data, loss, name="digits-of-mine")
"""


@pytest.fixture
def home(tmp_path):
    _, (home,) = found_network(tmp_path, 1, steps=2, shutdown_grace_s=0.1)
    return home


def test_node_that_gives_up_exits_with_cause_and_remedy(home, monkeypatch):
    monkeypatch.setattr(NodeCore, "handle", lambda self, events, now: [GiveUp((0,))])
    assert run_node(home) == EXIT_FAILED
    last = json.loads(home.log.read_text(encoding="utf-8").splitlines()[-1])
    assert last["event"] == "failed"
    assert "finished and left before this node could finish. Remedy: start them" in last["reason"]


def test_run_goes_on_in_the_networks_that_follow_from_changes(tmp_path):
    """A single member decides alone."""
    genesis, (home,) = found_network(tmp_path, 1, steps=40, shutdown_grace_s=0.1)
    approve(home, ChangeDocument(network=genesis.network.hex(), steps=50))
    assert run_node(home) == EXIT_GOOD
    after = Genesis.load(home.genesis)
    assert (after.previous.network, after.training.steps) == (genesis.network.hex(), 50)
    assert json.loads(home.result.read_text())["steps"] == 50
    genesis.save(home.genesis)
    save_memory(home, after.network, Memory())  # it has voted there, too
    assert run_node(home) == EXIT_GOOD, "with an old genesis from a backup"
    assert Genesis.load(home.genesis) == after


def test_node_that_is_stopped_while_its_network_changes_goes_on_in_no_other(tmp_path, monkeypatch):
    """Else a supervisor would wait in vain, and then kill it."""
    genesis, (home,) = found_network(tmp_path, 1, steps=40, shutdown_grace_s=0.1)
    approve(home, ChangeDocument(network=genesis.network.hex(), steps=50))
    shut_down = NodeRuntime._shut_down

    async def signalled(runtime):
        os.kill(os.getpid(), signal.SIGTERM)
        await shut_down(runtime)

    monkeypatch.setattr(NodeRuntime, "_shut_down", signalled)
    assert run_node(home) == EXIT_GOOD
    assert Genesis.load(home.genesis) == genesis
    monkeypatch.undo()
    assert run_node(home) == EXIT_GOOD
    assert json.loads(home.result.read_text())["steps"] == 50


def test_node_that_fails_while_its_network_changes_goes_on_in_no_other(tmp_path, monkeypatch):
    genesis, (home,) = found_network(tmp_path, 1, steps=40, shutdown_grace_s=0.1)
    approve(home, ChangeDocument(network=genesis.network.hex(), steps=50))

    def fail(runtime):
        raise DiskError("full")

    monkeypatch.setattr(NodeRuntime, "_save_last_state", fail)
    assert run_node(home) == EXIT_FAILED
    assert Genesis.load(home.genesis) == genesis


def last_words(home):
    return json.loads(home.log.read_text().splitlines()[-1])


def refuse(monkeypatch, name, number):
    real = getattr(os, name)

    def call(first, *more, **options):
        if not isinstance(first, int) and ("/pytest-of-" not in str(first) or "dir_fd" in options):
            return real(first, *more, **options)  # pytest removes its folders by `dir_fd`.
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, name, call)


def test_complete_run_exits_with_success(home):
    assert run_node(home) == EXIT_GOOD
    assert last_words(home)["event"] == "node stops"
    lines = [json.loads(line) for line in home.log.read_text().splitlines()]
    assert all({"timestamp", "level", "node"} <= set(line) for line in lines)
    running = lines[[line["event"] for line in lines].index("node starts") :]
    assert all({"step", "phase"} <= set(line) for line in running)
    assert [(line["step"], line["phase"]) for line in lines if line["event"] == "node starts"] == [(0, "starting")]


def test_log_begins_a_new_file_at_the_size_of_the_settings(home):
    home.config.write_text(f"log_bytes_max = {2**20}\n{home.config.read_text()}")
    home.log.write_bytes(b"\n" * 2**18)
    home.genesis.unlink()
    with pytest.raises(ConfigError):
        run_node(home)
    assert home.log.with_name("log.jsonl.1").stat().st_size == 2**18
    assert last_words(home)["event"] == "refused"


@pytest.fixture
def quick(monkeypatch):
    """Make key encryption fast."""
    monkeypatch.setattr(keys, "SEAL_MEMORY_BYTES", 8192)


def test_encrypted_key_runs_with_its_passphrase_and_stays_encrypted(home, quick):
    secret = NodeKey.load(home.key)
    secret.resave(home.key, b"secret")
    sealed, asked = home.key.read_bytes(), []
    assert run_node(home, ask=lambda: (asked.append(1), b"secret")[1]) == EXIT_GOOD
    assert asked == [1]
    assert home.key.read_bytes() == sealed
    body = secret.pem().splitlines()[1]
    assert not [file for file in home.path.rglob("*") if file.is_file() and body in file.read_bytes()]


def test_encrypted_key_without_its_passphrase_is_rejected_before_any_write(home, quick):
    NodeKey.load(home.key).resave(home.key, b"secret")
    before = home.journal.read_bytes()
    for ask, code in (
        (lambda: b"wrong", "passphrase.wrong"),
        (no_passphrase, "key.sealed"),
    ):
        with raises(code, match=f"key {home.key}: "):
            run_node(home, ask=ask)
    assert home.journal.read_bytes() == before
    assert not home.outbox.exists()
    assert not home.pid.exists()


def test_ctrl_c_at_the_passphrase_prompt_ends_the_node_before_it_starts(home, quick, monkeypatch):
    NodeKey.load(home.key).resave(home.key, b"secret")
    monkeypatch.setattr(getpass, "getpass", lambda prompt: signal.raise_signal(signal.SIGINT))
    before = signal.getsignal(signal.SIGINT)
    with pytest.raises(KeyboardInterrupt):
        run_node(home, ask=passphrase_prompt())
    assert signal.getsignal(signal.SIGINT) is before
    assert not home.outbox.exists()


def test_full_disk_is_logged_and_exits_with_failure(home, monkeypatch):
    require_linux()
    refuse(monkeypatch, "fdatasync", errno.ENOSPC)
    assert run_node(home) == EXIT_FAILED
    told = last_words(home)
    assert (told["event"], told["level"]) == ("failed", "error")
    assert told["reason"].startswith(f"{home.journal}: No space left on device. Remedy: make room")
    assert not home.pid.exists()


@pytest.mark.parametrize("when", ["model", "loss"])
@pytest.mark.parametrize("error", ["SystemExit(0)", "StopIteration()", "OSError('no batch')"])
def test_exception_of_user_code_is_logged_and_exits_with_failure(tmp_path, when, error):
    for name, fails in (("good", "never"), ("bad", when)):
        (tmp_path / f"{name}_code.py").write_text(OWN_TASK.format(when=fails, error=error))
    _, (home,) = found_own(tmp_path / "net", 1, f"{tmp_path}/good_code.py:task", shutdown_grace_s=0.1)
    assert run_node(home, source=f"{tmp_path}/bad_code.py:task") == EXIT_FAILED
    [told] = [line for line in map(json.loads, home.log.read_text().splitlines()) if line["level"] == "error"]
    assert error.partition("(")[0] in told["reason"]
    assert "bad_code.py, line 6" in told["reason"]
    assert home.checkpoint.exists() == (when == "loss")


DATABASE = """
import sqlite3, torch, p2pnode
from torch import nn

class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.base = sqlite3.connect(":memory:")
        self.base.execute("create table rows (x real)")
        self.base.executemany("insert into rows values (?)", [(number,) for number in range(64)])

    def __len__(self):
        return 64

    def __getitem__(self, index):
        ((x,),) = self.base.execute("select x from rows where rowid = ?", (index + 1,))
        return torch.tensor([x / 64]), index // 32

def model():
    return nn.Linear(1, 2)

task = p2pnode.task(model, Rows, nn.CrossEntropyLoss())
"""


@pytest.mark.parametrize("named", [True, False])
def test_data_may_come_from_a_database_that_serves_one_thread(tmp_path, named):
    (tmp_path / "code_with_database.py").write_text(DATABASE)
    source = f"{tmp_path}/code_with_database.py:task"
    _, (home,) = found_own(tmp_path / "net", 1, source, shutdown_grace_s=0.1)
    _built.cache_clear()
    assert run_node(home, source=source if named else None) == EXIT_GOOD


def test_missing_journal_is_logged_and_exits_with_failure(home):
    home.journal.unlink()
    assert run_node(home) == EXIT_FAILED
    told = last_words(home)
    assert told["event"] == "halted"
    assert "Remedy: give it a new key and a new place in a new genesis" in told["reason"]


@pytest.mark.parametrize("number", [errno.EROFS, errno.EACCES])
def test_read_only_home_is_a_configuration_error(home, monkeypatch, number):
    refuse(monkeypatch, "open", number)
    with raises("home.not-writable", match=f"home {home.path}: {os.strerror(number)}") as raised:
        run_node(home)
    assert raised.value.remedy
    assert not home.pid.exists()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_during_startup_stops_the_node_cleanly(tmp_path, monkeypatch, number):
    _, (home,) = found_network(tmp_path, 1, steps=50, shutdown_grace_s=0.1)

    def signalled(*arguments, **options):
        os.kill(os.getpid(), number)
        return build_node(*arguments, **options)

    monkeypatch.setattr(process, "build_node", signalled)
    before = signal.getsignal(number)
    assert run_node(home) == EXIT_GOOD
    assert signal.getsignal(number) is before
    assert last_words(home)["event"] == "node stops"
    assert not home.result.exists(), "it was told to stop before it had begun"
    assert home.checkpoint.exists()
    assert not home.pid.exists()


def test_tensorboard_files_include_the_last_step(home, tmp_path):
    assert run_node(home, tensorboard=tmp_path / "board" / "new") == EXIT_GOOD
    written = series(tmp_path / "board" / "new" / "node0")["test/accuracy"]
    assert written[-1] == (2, pytest.approx(json.loads(home.result.read_text())["accuracy"]))


def test_failed_tensorboard_write_does_not_stop_the_node(home, tmp_path):
    (tmp_path / "board").touch()
    assert run_node(home, tensorboard=tmp_path / "board") == EXIT_GOOD
    said = [json.loads(line) for line in home.log.read_text().splitlines()]
    [told] = [line for line in said if line["event"] == "nothing more for TensorBoard"]
    assert str(tmp_path / "board") in told["reason"]


STOPPED_TOO_LATE = """
import atexit, os, signal
import uvloop
from p2pnode.__main__ import main

def run(*arguments):
    code = run_loop(*arguments)
    stop()
    return code

def stop():
    os.kill(os.getpid(), signal.SIGTERM)

run_loop, uvloop.run = uvloop.run, run
atexit.register(stop)
main()
"""


def test_sigterm_after_the_end_of_the_work_does_not_change_the_exit_code(home):
    """Once when the event loop has closed, and once when the interpreter ends, which takes a while with torch."""
    assert subprocess.run([sys.executable, "-c", STOPPED_TOO_LATE, "run", str(home.path)], check=False).returncode == 0
    assert home.result.exists()


SHUTS_DOWN_FOR_EVER = """
import sys, time
from pathlib import Path
from p2pnode.node.runtime import process
from p2pnode.node.runtime.event_loop import NodeRuntime
from p2pnode.config.site.home import Home

async def shut_down(runtime):
    (runtime.home.path / "closing").touch()
    time.sleep(60)

NodeRuntime._shut_down = shut_down
process.run_node(Home(Path(sys.argv[1])))
"""


def test_during_shutdown_sigterm_is_ignored_and_ctrl_c_ends_the_process(home):
    with subprocess.Popen([sys.executable, "-c", SHUTS_DOWN_FOR_EVER, str(home.path)]) as running:
        wait_for(home.log, running)
        running.send_signal(signal.SIGINT)
        wait_for(home.path / "closing", running)
        running.send_signal(signal.SIGTERM)
        running.send_signal(signal.SIGINT)
        assert running.wait(timeout=30) == -signal.SIGINT
    assert run_node(home) == EXIT_GOOD, "whatever it left"


def wait_for(file, running):
    deadline = time.monotonic() + 30
    while not file.exists():
        assert running.poll() is None
        assert time.monotonic() < deadline
        time.sleep(0.02)
