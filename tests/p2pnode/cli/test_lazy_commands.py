"""A command loads its own code, and that of no other command."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import typer

from p2pnode.cli import app, lazy_commands
from p2pnode.cli.lazy_commands import MODULES, commands_of
from p2pnode.testbed.testnet.features import FEATURES
from p2pnode.testbed.testnet.provider import free_ports

LIST_MODULES_AT_THE_END = "import sys\nfrom p2pnode.__main__ import main\ntry: main()\nfinally: print(*sys.modules)"


LOADED_LINES_MAX = 64_000
"""The most lines of p2pnode's source that an honest node of `consensus` may load."""

ASYNCHRONOUS_ENGINE = (
    "p2pnode.protocols.steps.sequence",
    "p2pnode.node.steps",
    "p2pnode.protocols.averaging",
    "p2pnode.training.local_step",
)
MASKS = ("p2pnode.masking", "p2pnode.node.rounds.masked")


@pytest.mark.long
def test_honest_run_loads_no_attack_no_other_command_and_no_unused_feature(call, tmp_path):
    address = f"a=127.0.0.1:{free_ports(1)[0]}"
    assert call("init", tmp_path / "net", "--address", address, "--recipe", "consensus", "--steps", 1)[0] == 0
    command = [sys.executable, "-c", LIST_MODULES_AT_THE_END, "run", tmp_path / "net/a"]
    loaded = set(subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout.split())
    assert (tmp_path / "net/a/result.json").exists()
    assert [name for name in loaded if name.startswith(("p2pnode.testbed", "p2pnode.taggants"))] == []
    assert loaded & set(MODULES.values()) == {MODULES["run"]}
    assert [name for name in loaded if name.startswith((*ASYNCHRONOUS_ENGINE, *MASKS, *FEATURES))] == []
    assert not loaded & {"p2pnode.defence.coordinate_rules", "p2pnode.defence.pre_aggregation"}
    files = {find_spec(name).origin for name in loaded if name.partition(".")[0] == "p2pnode"}
    assert sum(Path(file).read_bytes().count(b"\n") for file in files) <= LOADED_LINES_MAX


def test_table_names_the_module_of_every_command():
    assert {name: module for module in set(MODULES.values()) for name in commands_of(module)} == MODULES


def test_mistyped_command_gets_a_suggestion(call):
    code, _, err = call("doktor")
    assert code == 2
    assert "Did you mean 'doctor'?" in err


def test_key_error_of_a_module_is_not_taken_for_an_unknown_command(monkeypatch):
    monkeypatch.setattr(lazy_commands, "import_module", {}.__getitem__)
    with pytest.raises(KeyError, match=MODULES["run"]):
        typer.main.get_command(app).commands.get("run")


def test_program_can_add_a_command_to_the_app(monkeypatch):
    monkeypatch.setattr(app, "registered_commands", [])
    app.command("own")(lambda: None)
    commands = typer.main.get_command(app).commands
    assert (list(commands)[-1], commands["own"].name) == ("own", "own")
