import re
import subprocess
import sys

import pydantic
import pytest
from typer.testing import CliRunner

from p2pnode import cli
from p2pnode.cli.study import testnet
from p2pnode.errors import ConfigError, P2PNodeError


@pytest.mark.long
def test_exit_codes(call, monkeypatch):
    for error, code, word in ((ConfigError("a [b] c"), 2, "refused"), (P2PNodeError("d [e] f"), 1, "failed")):

        def fail(*_, error=error, **__):
            raise error

        monkeypatch.setattr(testnet, "_run", fail)
        assert call("testnet") == (code, "", f"{word} {error}\n")
    assert call("testnet", "--nodes", "many")[0] == 2
    assert call("frobnicate")[0] == 2
    assert call("--help")[0] == 0


class Interrupting(pydantic.BaseModel):
    @pydantic.model_serializer
    def write(self):
        raise KeyboardInterrupt


def wrapped_interrupt():
    raise ImportError from KeyboardInterrupt()


@pytest.mark.parametrize("work", [Interrupting().model_dump, Interrupting().model_dump_json, wrapped_interrupt])
def test_ctrl_c_inside_a_library_is_no_traceback(call, monkeypatch, work):
    monkeypatch.setattr(testnet, "_run", lambda *_, **__: work())
    with pytest.raises(KeyboardInterrupt):
        call("testnet")


def test_error_that_is_its_own_cause_ends_the_command(call, monkeypatch):
    def fail(*_, **__):
        error = ZeroDivisionError()
        raise error from error

    monkeypatch.setattr(testnet, "_run", fail)
    with pytest.raises(ZeroDivisionError):
        call("testnet")


@pytest.mark.long
def test_package_runs_as_a_module(tmp_path):
    done = subprocess.run(
        [sys.executable, "-m", "p2pnode", "testnet", "--nodes", "8", "--byzantine", "2", "--out", tmp_path / "net"],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 2
    assert "n ≥ 4f+1" in done.stderr
    assert not (tmp_path / "net").exists()


COMMANDS = "testnet keygen init run status top verify-evidence simulate doctor genesis export evaluate"


@pytest.mark.long
@pytest.mark.parametrize("command", [[], *([name] for name in COMMANDS.split())])
def test_every_command_has_help(command):
    for flag in ("--help", "-h"):
        result = CliRunner().invoke(cli.app, [*command, flag])
        assert result.exit_code == 0
        assert len(result.output.splitlines()) > 8


def test_version_is_printed(call):
    code, out, err = call("--version")
    assert (code, err) == (0, "")
    assert re.fullmatch(r"p2pnode \d+\.\d+\.\d+\n", out)


def test_help_has_each_example_on_its_own_line():
    simulate = CliRunner().invoke(cli.app, ["simulate", "-h"]).output
    lines = map(str.strip, simulate.splitlines())
    assert "p2pnode simulate --nodes 13 --byzantine 3 --attack equivocate --seeds 20" in lines
