"""`p2pnode run HOME -- SCRIPT` starts the right script, and ends after SIGTERM, whatever the script does."""

import signal

import pytest

from p2pnode.cli.operate import script_runs
from p2pnode.cli.operate.doctor import examine
from tests.loopback import found_network


def test_script_that_ignores_sigterm_is_killed_after_the_grace(tmp_path, monkeypatch):
    monkeypatch.setattr(script_runs, "_KILL_AFTER_S", 0.0)
    _, (home,) = found_network(tmp_path, 1)
    deaf = ["sh", "-c", "trap '' TERM; kill -TERM $PPID; exec sleep 60"]
    assert script_runs.run_script(home, deaf, script_runs.Wishes()) == 128 + signal.SIGKILL


@pytest.mark.parametrize("is_coded", [True, False])
def test_moved_script_is_named_by_run_and_doctor_only_if_the_network_can_use_it(tmp_path, call, monkeypatch, is_coded):
    model = {"task": "train.py", "model": {"parameters": 4, "layout": "0" * 64, "start": "0" * 64}}
    _, (home,) = found_network(tmp_path, 1, training=model if is_coded else {"task": "digits"})
    home.config.write_text(home.config.read_text() + f'script = ["false"]\nscript_dir = "{tmp_path}/gone"\n')
    monkeypatch.setattr("p2pnode.system.streams.decouple", lambda **_: None)
    monkeypatch.setattr("p2pnode.node.runtime.process.run_node", lambda *_, **__: 0)
    code, _, err = call("run", home.path)
    assert (code, "set script_dir in" in " ".join(err.split())) == (2 * is_coded, is_coded)
    assert any("script_dir" in one.remedy for one in examine(home, 1.0) if one.verdict == "bad") == is_coded
