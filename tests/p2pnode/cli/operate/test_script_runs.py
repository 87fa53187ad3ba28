"""`p2pnode run HOME -- SCRIPT` ends after SIGTERM, whatever the script does."""

import signal

from p2pnode.cli.operate import script_runs
from tests.loopback import found_network


def test_script_that_ignores_sigterm_is_killed_after_the_grace(tmp_path, monkeypatch):
    monkeypatch.setattr(script_runs, "_KILL_AFTER_S", 0.0)
    _, (home,) = found_network(tmp_path, 1)
    deaf = ["sh", "-c", "trap '' TERM; kill -TERM $PPID; exec sleep 60"]
    assert script_runs.run_script(home, deaf, script_runs.Wishes()) == 128 + signal.SIGKILL
