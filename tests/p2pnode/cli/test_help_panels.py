"""`--help` shows the usual commands and options first."""

import re
from pathlib import Path

import pytest
import typer

from p2pnode.cli import app
from p2pnode.cli.help_panels import COMMANDS, OPTIONS

pytestmark = pytest.mark.long


TOP = typer.main.get_command(app)


def test_every_command_has_a_panel():
    assert list(TOP.commands) == " ".join(COMMANDS.values()).split()


def test_every_named_option_exists():
    commands = [one for top in TOP.commands.values() for one in (top, *getattr(top, "commands", {}).values())]
    flags = {one.opts[0].removeprefix("--") for command in commands for one in command.params}
    assert set(" ".join(OPTIONS.values()).split()) <= flags


@pytest.mark.parametrize("command", ["testnet", "init", "invite"])
def test_short_help_has_the_rule_the_broadcast_and_the_momentum(call, command):
    options = {line.split()[0] for line in call(command, "--help")[1].splitlines() if line.startswith("  --")}
    assert {"--rule", "--broadcast", "--momentum"} <= options


def test_short_help_of_a_testnet_has_the_options_of_the_first_pages(call):
    pages = ("README.md", "docs/start/first-network.md", "docs/train/own-script.md", "docs/train/use-the-model.md")
    text = "".join((Path(__file__).parents[3] / page).read_text(encoding="utf-8") for page in pages)
    used = re.findall(r"--[a-z][a-z-]*", " ".join(re.findall(r"(?:p2pnode |scripts/)testnet .*", text)))
    options = {line.split()[0] for line in call("testnet", "--help")[1].splitlines() if line.startswith("  --")}
    assert {"--alpha", "--keep-best"} <= set(used)
    assert {*used, "--page"} <= options


def test_full_help_of_a_testnet_begins_with_the_usual_options(call):
    code, text, _ = call("testnet", "--help-all")
    places = [text.index(f"─ {panel} ") for panel in ("Usual options", "Tables", "More attacks and faults")]
    assert (code, places) == (0, sorted(places))
