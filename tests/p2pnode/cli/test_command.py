"""Every command takes its settings from the table, and honours or refuses each."""

import errno

import pytest
import typer
from rich.markup import render

from p2pnode.cli import app
from p2pnode.cli.console import answer
from p2pnode.config.settings.table import OPTIONS
from scripts.reference import _walk
from tests.test_remedies import commands

COMMANDS = {name.removeprefix("p2pnode "): one for name, one in _walk("p2pnode", typer.main.get_command(app))}
FOUNDING = ("init", "genesis new", "invite", "next propose", "testnet")
PLACES = [f"--address={name}=127.0.0.1:{7001 + number}" for number, name in enumerate("abcde")]

SCREEN_LINES, SCREEN_COLUMNS = 42, 100


@pytest.mark.parametrize("name", [*FOUNDING, "plan", "simulate"])
def test_command_has_a_flag_for_every_setting(name):
    assert {entry.flag for entry in OPTIONS.values()} <= {one.opts[0] for one in COMMANDS[name].params}


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name, one in COMMANDS.items() if len(one.options) > 15])
def test_help_fits_one_screen_and_names_the_full_one(call, monkeypatch, name):
    monkeypatch.setattr(answer, "_width", SCREEN_COLUMNS)
    short, full = (call(*name.split(), flag)[1] for flag in ("--help", "--help-all"))
    assert len(short.splitlines()) <= SCREEN_LINES
    assert "--help-all" in short
    assert [one.name for one in COMMANDS[name].options if not one.hidden and one.opts[0][:12] not in full] == []


@pytest.mark.long
@pytest.mark.parametrize("name", COMMANDS)
def test_every_help_prints_and_loses_no_words_to_markup(call, name):
    texts = [one.help or "" for one in (COMMANDS[name], *COMMANDS[name].params)]
    assert [render(text).plain for text in texts] == texts
    assert call(*name.split(), "--help")[0] == 0


@pytest.mark.long
@pytest.mark.parametrize(("command", "honours"), [("simulate", "simulated"), ("plan", "planned")])
def test_setting_that_a_command_would_ignore_is_refused(rejected, command, honours):
    others = [entry for entry in OPTIONS.values() if not getattr(entry.setting, honours)]
    assert others
    for entry in others:
        assert f"[unsupported.{entry.flag[2:]}]" in rejected(command, *entry.words(entry.setting.example or "file"))


def test_simulated_experiment_refuses_what_only_real_nodes_do(rejected, tmp_path):
    (tmp_path / "x.toml").write_text('name = "x"\n[base]\nrecipe = "consensus"\noptions.overlap = true\n')
    assert "[unsupported.overlap]" in rejected("experiment", tmp_path / "x.toml", "--out", tmp_path / "out")
    assert not (tmp_path / "out").exists()


@pytest.mark.long
def test_remedy_names_only_what_this_command_offers(call, rejected, tmp_path):
    founded = rejected("init", tmp_path / "no", *PLACES[:4], "--f=1", "--secure-aggregation")
    assert "or leave --secure-aggregation out" in founded
    assert call("init", tmp_path / "net", *PLACES, "--f=1", "--secure-aggregation", "--keep-best")[0] == 0
    removal = rejected("members", "propose", tmp_path / "net/a", "--remove=e").partition("Remedy: ")[2]
    assert "give --f 0" in removal
    assert "--secure-aggregation" not in removal
    fewer = rejected("next", "propose", tmp_path / "net/a", "--remove=e")
    assert "--add NAME, or add --f 0, or add --no-secure-aggregation [conflict.remove.members]" in fewer
    assert "or add --no-keep-best" in rejected("next", "propose", tmp_path / "net/a", "--privacy=3")
    assert "or leave --keep-best out" in rejected("next", "propose", tmp_path / "net/a", "--privacy=3", "--keep-best")


def test_full_disk_is_a_failure_with_a_remedy_wherever_it_strikes(call, tmp_path, monkeypatch):
    def full(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device", "scratch")

    assert call("init", tmp_path / "net", *PLACES)[0] == 0
    monkeypatch.setattr("tempfile.mkdtemp", full)
    code, _, err = call("next", "propose", tmp_path / "net/a", "--seed=1")
    assert (code, err.partition(" for this user")[0]) == (
        1,
        "failed scratch: No space left on device. Remedy: make room",
    )


def test_no_help_shows_a_type_after_a_flag(call):
    for name in commands():
        has_more = any("--help-all" in one.opts for one in commands()[name].params)
        shown = call(*name.split(), "--help-all" if has_more else "--help")[1]
        assert "--help" in shown
        assert "<bool" not in shown, name


def test_help_at_80_columns_has_whole_names_and_examples(call, monkeypatch):
    monkeypatch.setattr(answer, "_width", 80)
    words = set(call("init", "--help-all")[1].replace(",", " ").split())
    assert {
        name for one in COMMANDS["init"].options if not one.hidden for name in one.opts + one.secondary_opts
    } <= words
    examples = "".join(one.help.partition("\n\nExample")[2] for one in COMMANDS.values())
    assert [line for line in examples.splitlines() if line.startswith("  ") and len(line) > 78] == []
