"""With `--stay`, a finished node answers probes until it is stopped."""

import json
import subprocess
import sys
import time

import pytest

from p2pnode.monitoring.client import query_node
from tests.loopback import found_network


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
            assert query_node(home, "/status", 60)["phase"] == "finished"
        finally:
            node.terminate()
    assert node.returncode == code
    assert not home.admin.exists()
