import json
import os

import pytest

from p2pnode.config.identity import keys
from p2pnode.config.site.home import Home
from p2pnode.node.runtime import process
from p2pnode.testbed.attacks import byzantine_node, registry

pytestmark = pytest.mark.long


ADDRESSES = [part for i in range(5) for part in ("--address", f"n{i}=127.0.0.1:{7000 + i}")]


@pytest.fixture
def settings(tmp_path):
    """Makes the test's folder a home, as far as `run` reads it before it starts a node."""
    Home(tmp_path).config.write_text('name = "a"\nlisten = "127.0.0.1:7000"\n')


def test_doctor_sets_the_exit_code(call, tmp_path):
    call("init", tmp_path / "net", *ADDRESSES, "--f", 1)
    home = tmp_path / "net" / "n0"
    code, out, _ = call("doctor", home, "--patience", 0.2, "--json")
    assert code == 0
    assert {finding["verdict"] for finding in json.loads(out)} == {"good", "note"}
    Home(home).key.chmod(0o644)
    code, out, _ = call("doctor", home, "--patience", 0.2)
    assert code == 1
    assert f"chmod 600 {Home(home).key}" in out
    assert {line.split()[0] for line in out.splitlines()} == {"good", "note", "bad"}, "no command is broken"


@pytest.mark.usefixtures("settings")
def test_run_reads_the_passphrase_from_a_file(call, tmp_path, monkeypatch):
    monkeypatch.setattr(keys, "SEAL_MEMORY_BYTES", 8192)
    (tmp_path / "secret").write_text("right")
    monkeypatch.setattr(process, "run_node", lambda home, *_, ask, **__: int(ask() != b"right"))
    assert call("run", tmp_path, "--passphrase-file", tmp_path / "secret")[0] == 0


@pytest.mark.usefixtures("settings")
def test_run_passes_attacks_and_accomplices(call, tmp_path, monkeypatch):
    monkeypatch.setattr(process, "run_node", lambda home, behaviour, *_, **__: behaviour != [("a",), ("b", "c")])
    monkeypatch.setattr(byzantine_node, "byzantine", lambda home, attacks, accomplices, ask: [attacks, accomplices])
    monkeypatch.setattr(registry, "check_attacks", lambda attacks: None)
    assert call("run", tmp_path, "--attack", "a", "--accomplices", "b, c")[0] == 0


def test_run_rejects_invalid_homes_and_attacks(call, rejected, tmp_path):
    assert "make a home with `p2pnode init`" in rejected("run", tmp_path / "none")
    call("init", tmp_path / "net", *ADDRESSES)
    assert "attack = 'slander'" in rejected("run", tmp_path / "net" / "n0", "--attack", "slander")
    with Home(tmp_path / "net" / "n0").lock():
        assert f"process {os.getpid()} runs this node; stop it first" in rejected("run", tmp_path / "net" / "n0")


@pytest.mark.usefixtures("settings")
def test_log_options_choose_level_and_format(call, rejected, tmp_path, monkeypatch):
    seen = []

    def run_node(*_, console, shown, **__):
        seen.append((console, shown))
        return 0

    monkeypatch.setattr(process, "run_node", run_node)
    call("run", tmp_path)
    call("run", tmp_path, "--json", "--log-level", "error")
    call("run", tmp_path, "--log-format", "json", "--log-level", "warning")
    assert seen == [("people", "info"), ("json", "error"), ("json", "warning")]
    for option, choices in (("level", "info, warning, error"), ("format", "text, json")):
        assert f"--log-{option} loud: no such choice. Remedy: choose one of {choices}" in rejected(
            "run", tmp_path, f"--log-{option}", "loud"
        )


@pytest.mark.parametrize("address", [None, "127.0.0.1:1", "nonsense", ""])
def test_status_without_a_running_node_fails_with_a_remedy(call, tmp_path, address):
    if address is not None:
        (tmp_path / "admin").write_text(address)
    code, out, err = call("status", tmp_path)
    assert (code, out) == (1, "")
    assert f"start it with `p2pnode run {tmp_path}`" in err
    assert "Traceback" not in err
    code, _, err = call("status", tmp_path / "none")
    assert code == 1
    assert f"{tmp_path}/none: no such folder. Remedy: name the home of a node" in err


def test_top_without_homes_or_nodes_fails_with_a_remedy(call, rejected, tmp_path):
    assert f"{tmp_path}: neither a home nor a folder of homes. Remedy: " in rejected("top", tmp_path)
    (tmp_path / "node.toml").touch()
    code, out, err = call("top", tmp_path, "--once", "--every", 0.1)
    assert (code, out) == (1, "")
    assert "no node answers. Remedy: start one with `p2pnode run HOME`" in err


def test_folder_of_homes_is_refused_with_one_of_them(rejected, tmp_path):
    (tmp_path / "north").mkdir()
    (tmp_path / "north/node.toml").touch()
    assert "name one of the homes" in rejected("run", tmp_path)
