"""`scripts/lan results` writes files that verify without the home, by the commands that it prints."""

import hashlib
import re
import shutil
from pathlib import Path

import pytest
import typer

from p2pnode.cli.lan_results import results
from p2pnode.errors import ConfigError
from tests.continued import homes_in, places, train
from tests.loopback import found_network

pytestmark = pytest.mark.long


def verified_elsewhere(text, call, monkeypatch):
    shutil.copytree("results-1", "elsewhere/results-1")
    monkeypatch.chdir("elsewhere")
    (command,) = re.findall("(?m)^  p2pnode (.*)", text)
    code, out, err = call(*command.split())
    assert code == 0, err
    return out


@pytest.mark.parametrize("recipe", ["consensus", "trimmed --certify"])
def test_signed_model_verifies_elsewhere(recipe, tmp_path, monkeypatch, call, capsys):
    monkeypatch.chdir(tmp_path)
    assert call("init", "net", *places(), "--steps=2", "--recipe", *recipe.split())[0] == 0
    train(homes_in(tmp_path / "net"))
    results(Path("net/a"))
    assert "by 2 of 2 members" in verified_elsewhere(capsys.readouterr().out, call, monkeypatch)
    assert "<html" in Path("results-1/report.html").read_text()


def test_unfinished_run_gives_its_proof_and_says_what_is_missing(tmp_path, monkeypatch, call, capsys):
    monkeypatch.chdir(tmp_path)
    shutil.unpack_archive(Path(__file__).parents[2] / "releases/8267d2e.tar.gz")
    with pytest.raises(typer.Exit) as ended:
        results(Path("8267d2e/a"))
    out, err = capsys.readouterr()
    assert (ended.value.exit_code, "no report" in err) == (1, True)
    assert hashlib.sha256(Path("results-1/model.safetensors").read_bytes()).hexdigest() in out
    assert "e equivocated" in verified_elsewhere(out, call, monkeypatch)


def test_results_of_another_network_are_not_overwritten(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.unpack_archive(Path(__file__).parents[2] / "releases/8267d2e.tar.gz")
    found_network(Path("results-1"), 1)
    before = Path("results-1/genesis.json").read_bytes()
    with pytest.raises(ConfigError, match="another network"):
        results(Path("8267d2e/a"))
    assert Path("results-1/genesis.json").read_bytes() == before
