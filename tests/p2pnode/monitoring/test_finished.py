"""With `--stay`, a finished node answers probes until it is stopped."""

import json
import subprocess
import sys
import time

from p2pnode.monitoring.client import query_node
from tests.loopback import found_network


def test_finished_node_stays_ready_until_sigterm(tmp_path):
    _, (home,) = found_network(tmp_path, 1, steps=2, shutdown_grace_s=0.1)
    command = [sys.executable, "-m", "p2pnode", "run", home.path, "--stay", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert "node stays" in (json.loads(line)["event"] for line in node.stdout)
            while node.poll() is None and not (home.admin.exists() and home.admin.read_text()):
                time.sleep(0.01)
            assert query_node(home, "/readyz", 60)["ready"]
            assert query_node(home, "/status", 60)["phase"] == "finished"
        finally:
            node.terminate()
    assert node.returncode == 0
    assert not home.admin.exists()
