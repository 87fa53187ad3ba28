"""With `--stay`, a finished node answers probes until it is stopped."""

import json
import shlex
import signal
import subprocess
import sys
import time

import pytest

from p2pnode.config.site.home import Home
from p2pnode.monitoring.client import query_node
from tests.consortium import short_names
from tests.loopback import found_network, free_ports

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("lr", "code"), [(0.05, 0), (1e30, 1)])
def test_finished_node_stays_until_sigterm_and_is_ready_unless_it_failed(tmp_path, lr, code, warm):
    _, (home,) = found_network(tmp_path, 1, training={"task": "digits", "lr": lr}, shutdown_grace_s=0.1)
    command = [sys.executable, "-m", "p2pnode", "run", home.path, "--stay", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert "node stays" in (json.loads(line)["event"] for line in node.stdout)
            while node.poll() is None and not (home.admin.exists() and home.admin.read_text()):
                time.sleep(0.01)
            assert query_node(home, "/readyz", 60)["ready"] == (code == 0)
            status = query_node(home, "/status?headlines", 60)
            assert status["phase"] == "finished"
            assert [one["kind"] for one in status["headlines"]] == ["failed" if code else "finished"]
        finally:
            node.terminate()
    assert node.returncode == code
    assert not home.admin.exists()


SCRIPT = """
import os, torch, p2pnode
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with p2pnode.attach(model, optimizer) as network:
    while not network.finished:
        optimizer.zero_grad()
        model(torch.rand(8, 3)).square().mean().backward()
        optimizer.step()
raise SystemExit(3 if os.environ["P2PNODE_HOME"].endswith("a") else 0)
"""


def test_home_starts_its_script_from_any_folder_and_keeps_its_dashboard(tmp_path, forks, warm):
    (code := tmp_path / "code").mkdir()
    (code / "train.py").write_text(SCRIPT)
    own, other, admin = (f"127.0.0.1:{port}" for port in free_ports(3))
    a, b = Home(tmp_path / "a"), Home(tmp_path / "b")
    with forks.within(code) as beside_script, forks.within(tmp_path) as start:
        invite = ("invite", a.path, f"--site=b={other}", f"--address={own}", "--steps=3")
        founder = beside_script(*invite, "--", sys.executable, "train.py")
        words = shlex.split(founder.wait_for(r"p2pnode join (.*)\n")[1])
        short_names(beside_script("join", "--yes", "--home", b.path, *words[:-2], sys.executable, "train.py"), founder)
        assert "only the script sees" in start("run", "b", "--attack=label-flip").ends(2).err
        assert "--admin" in start("run", "b", "--admin=7001").ends(2).err
        node, attacker = start("run", "a", "--stay", f"--admin={admin}"), start("run", "b", "--attack=ipm=0.1")
        attacker.ends()
        node.wait_for("node stays")
        while node.code is None and not (a.admin.exists() and a.admin.read_text()):
            time.sleep(0.01)
        assert a.admin.read_text() == f"{admin}\n"
        status = query_node(a, "/status?headlines", 60)
        assert status["phase"] == "finished"
        assert [(one["kind"], one["text"][-12:]) for one in status["headlines"]] == [("failed", "exit code 3.")]
        assert [one["step"] for one in query_node(a, "/history?since=1", 60)["steps"]] == [1, 2]
        node.kill(signal.SIGTERM)
        node.ends(3)
    assert "this node is Byzantine" in b.log.read_text()
    assert "Byzantine" not in a.log.read_text()
