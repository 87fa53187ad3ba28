"""The fork server loads what its nodes share, starts them, and reports how they end."""

import gc
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch

from p2pnode.testbed.testnet import fork_server
from p2pnode.training.tasks.user_task import _built
from tests.loopback import found_network
from tests.own_code import modules_as_before  # noqa: F401

pytestmark = pytest.mark.long


@pytest.fixture
def server():
    command = [sys.executable, "-m", "p2pnode.testbed.testnet.fork_server"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process
        process.stdin.close()


def start(server, home, script, **more):
    home.mkdir()
    order = {"name": "a", "home": str(home), "command": ["sh", "-c", script], **more}
    server.stdin.write(json.dumps(order) + "\n")
    server.stdin.flush()
    assert json.loads(server.stdout.readline())["name"] == "a"


@pytest.mark.parametrize(("script", "code"), [("exit 0", 0), ("exit 2", 2), ("kill -9 $$", -9), ("exit 137", -9)])
def test_exit_code_of_a_command_is_that_of_its_node(server, tmp_path, script, code):
    start(server, tmp_path / "a", f"echo last words; {script}")
    assert json.loads(server.stdout.readline()) == {"name": "a", "exit": code}
    assert (tmp_path / "a" / "output.txt").read_text() == "last words\n"


def test_command_gets_sigterm_when_the_orders_end(server, tmp_path):
    start(server, tmp_path / "a", "trap 'echo stopped; exit 0' TERM; echo up; while true; do sleep 0.05; done")
    output = tmp_path / "a" / "output.txt"
    while not output.exists() or not output.read_text():
        time.sleep(0.01)
    server.stdin.close()
    assert json.loads(server.stdout.readline()) == {"name": "a", "exit": 0}
    assert output.read_text() == "up\nstopped\n"


def test_command_with_a_stop_command_gets_no_signal_and_a_lost_stop_is_repeated(server, tmp_path):
    """As Podman's client, this one dies of SIGTERM. As a container that starts, it misses the first stop."""
    first, second = tmp_path / "first", tmp_path / "second"
    stop = ["sh", "-c", f"if [ -e {first} ]; then touch {second}; else touch {first}; exit 125; fi"]
    start(server, tmp_path / "a", f"until [ -e {second} ]; do sleep 0.01; done", stop=[stop])
    server.stdin.close()
    assert json.loads(server.stdout.readline()) == {"name": "a", "exit": 0}


STOPPED_TOO_LATE = """
import os, signal, sys
from contextlib import contextmanager
from p2pnode.testbed.testnet import fork_server

@contextmanager
def temporary_files():
    yield
    os.kill(os.getpid(), signal.SIGTERM)

fork_server._own_temporary_files = temporary_files
fork_server._become_node({"home": sys.argv[1], "attacks": ""}, os.pipe())
"""


def test_sigterm_after_the_end_of_a_node_does_not_change_its_exit_code(tmp_path):
    _, (home,) = found_network(tmp_path, 1, steps=2, shutdown_grace_s=0.1)
    ended = subprocess.run([sys.executable, "-c", STOPPED_TOO_LATE, str(home.path)], check=False)
    assert (ended.returncode, home.result.exists()) == (0, True)


MACOS = """
import fcntl, os, resource
del os.fdatasync, resource.prlimit
fcntl.F_FULLFSYNC = fcntl.F_GETFD
"""

WITHOUT_SHARING = """
import sys
from p2pnode.testbed.testnet import fork_server
fork_server._SHARES_MEMORY = False
fork_server.main()
assert "torch" not in sys.modules
"""


def test_node_runs_without_the_calls_that_macos_lacks_and_without_a_fork_of_torch(tmp_path, monkeypatch):
    _, (home,) = found_network(tmp_path, 1, steps=2, shutdown_grace_s=0.1)
    (tmp_path / "sitecustomize.py").write_text(MACOS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    load = {"load": {"task": "digits", "source": None, "data_dir": None}}
    command = [sys.executable, "-c", WITHOUT_SHARING]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        for order in (load, {"name": "a", "home": str(home.path), "attacks": ""}):
            print(json.dumps(order), file=server.stdin, flush=True)
        loaded, _, ended = (json.loads(server.stdout.readline()) for _ in range(3))
    assert (loaded, ended, server.returncode) == ({"loaded": True}, {"name": "a", "exit": 0}, 0)
    assert home.result.exists()


CODE = """
import tempfile
import torch
from torch import nn
import p2pnode

class Records(torch.utils.data.Dataset):
    def __init__(self):
        print("no report")
        self.file = tempfile.NamedTemporaryFile()
        print(self.file.name, file=open("opened", "a"))

    def __len__(self):
        return 9

    def __getitem__(self, index):
        if index:
            raise SystemExit
        return torch.ones(2), 0

tensors = p2pnode.task(nn.Identity, (torch.ones(9, 2), torch.zeros(9, dtype=int)), nn.CrossEntropyLoss())
files = p2pnode.task(nn.Identity, Records, nn.CrossEntropyLoss())
test_files = p2pnode.task(nn.Identity, tensors.train, nn.CrossEntropyLoss(), test=Records)
def on_a_gpu():
    torch.cuda.is_available()
    return tensors.train

gpu = p2pnode.task(nn.Identity, on_a_gpu, nn.CrossEntropyLoss())
wrong = p2pnode.task(nn.Identity, 5, nn.CrossEntropyLoss())
unstepped = p2pnode.task(nn.Linear(2, 2), tensors.train, nn.CrossEntropyLoss(), optimiser=lambda module: 5)
ends = p2pnode.task(nn.Identity, lambda: [][Records()[1]], nn.CrossEntropyLoss())
"""


@pytest.mark.nightly
@pytest.mark.usefixtures("modules_as_before")
@pytest.mark.parametrize(
    ("name", "shared", "report"),
    [
        ("tensors", True, {"loaded": True}),
        ("files", False, {"loaded": True}),
        ("test_files", False, {"loaded": True}),
        ("gpu", False, {"loaded": True}),
        ("wrong", False, "data: a int cannot be indexed"),
        ("unstepped", False, "optimiser: a int"),
        ("ends", False, "SystemExit"),
    ],
)
def test_nodes_inherit_tensors_but_no_open_files_or_gpus(tmp_path, monkeypatch, name, shared, report):
    reports, threads = [], torch.get_num_threads()
    monkeypatch.setattr(fork_server, "_report", reports.append)
    monkeypatch.setattr(
        torch.accelerator, "current_accelerator", lambda: torch.device("xpu") if name == "gpu" else None
    )
    monkeypatch.setattr("p2pnode.testbed.testnet.placement.present_gpus", tuple)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "code_with_files.py").write_text(CODE)
    _built.cache_clear()
    split = {"nodes": 2, "seed": 0, "alpha": None}
    try:
        fork_server._load(
            {"source": f"code_with_files.py:{name}", "task": "identity", "data_dir": None, "split": split}
        )
    finally:
        gc.unfreeze()
        torch.set_num_threads(threads)
    assert _built.cache_info().currsize == shared
    if isinstance(report, dict):
        assert reports == [report | {"gpus": [], "samples": [4, 4]}]
    else:
        refusal = reports[0]["refused"]
        assert report in refusal["text"]
        assert "Remedy" not in refusal["text"]
        assert refusal["remedy"]
        assert refusal["code"] not in ("", "command.refused", "command.failed")
    if name == "files":
        (opened,) = (tmp_path / "opened").read_text().split()
        assert not Path(opened).exists(), "temporary files are removed"


def test_task_that_prints_does_not_spoil_the_reports(monkeypatch, capfd):
    monkeypatch.setattr(fork_server, "_SHARES_MEMORY", True)
    monkeypatch.setattr(fork_server, "_load", lambda _: print("loading") or fork_server._report({"loaded": True}))
    fork_server._handle_command({"load": {}}, {}, None)
    assert capfd.readouterr() == ('{"loaded": true}\n', "loading\n")


def test_forked_node_begins_only_when_its_gate_is_closed(tmp_path, monkeypatch):
    """The node's command shows whether it can see the file that this process makes just before it closes the gate."""
    monkeypatch.setattr(fork_server, "_report", lambda _: None)
    nodes, (read, write) = {}, os.pipe()
    order = {"name": "a", "home": str(tmp_path), "command": ["test", "-e", str(tmp_path / "open")]}
    fork_server._handle_command(order, nodes, (read, write))
    subprocess.run([sys.executable, "-S", "-c", "open('open', 'w')"], cwd=tmp_path, check=True)
    os.close(write)
    os.close(read)
    assert os.waitpid(*nodes, 0)[1] == 0
