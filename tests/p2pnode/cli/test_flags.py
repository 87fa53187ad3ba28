"""A repeated option that takes a list keeps all its values, and two targets are refused."""

import json
import re
import tomllib
from typing import Annotated

import pytest
import typer

from p2pnode.cli.flags import Repeated, flatten_options
from p2pnode.cli.script_words import script_of
from scripts.reference import all_commands

pytestmark = pytest.mark.long


COMMANDS = {name.removeprefix("p2pnode "): one for name, one in all_commands().items()}

LISTS = {"--accomplices", "--attack", "--categories", "--class-shares", "--classes", "--columns", "--ignore", "--keep"}
"""The options that take a list with commas."""


@pytest.fixture
def table(tmp_path):
    path = tmp_path / "site.csv"
    rows = (f"{30 + i * 7 % 41},{i % 2},{i % 3},{i // 7 % 2},{i // 5 % 2},{i // 3 % 2}" for i in range(60))
    path.write_text("\n".join(['age,hiv,ward,stroke,infarct,"pain, at rest"', *rows]))
    return path


def test_every_option_with_a_list_may_be_repeated():
    for name, command in COMMANDS.items():
        for option in command.options:
            if option.opts[0] in LISTS or re.search(r"\ba list\b|commas|\d,\d", option.help):
                assert option.multiple, f"{name} {option.opts[0]} needs the annotation Repeated"


@pytest.mark.parametrize(
    ("words", "text"),
    [("", "all"), ("--items=", ""), ("--items= --items=a", "a"), ("--items=1,2 --items 2 --items=2", "1,2,2,2")],
)
def test_command_gets_all_values_as_one_text(words, text):
    app, got = typer.Typer(), []

    @app.command()
    @flatten_options
    def command(items: Annotated[str, typer.Option(), Repeated()] = "all"):
        got.append(items)

    app(words.split(), standalone_mode=False)
    assert got == [text]


@pytest.mark.parametrize("command", ["testnet", "init net --address=a=127.0.0.1:7001"])
def test_words_of_a_script_are_left_alone(command):
    (name, *words), script = command.split(), ("python", "train.py", "--lr=2", "--ignore=c")
    context = COMMANDS[name].make_context(name, [*words, "--lr=1", "--ignore=a", "--ignore=b", "--", *script])
    assert (context.params["lr"], [*context.params["ignore"]], script_of(context)) == (1, ["a", "b"], script)


def test_no_ignored_column_becomes_a_feature(call, table):
    code, out, _ = call("schema", table, "--target=stroke", "--ignore=hiv", "--ignore=ward,infarct")
    assert (code, [one["name"] for one in tomllib.loads(out)["columns"]]) == (0, ["age", "pain, at rest"])


def test_last_value_of_any_other_option_counts(call, table):
    out = call("schema", table, "--target=stroke", "--target=stroke", "--model=linear", "--model=mlp", "--json")[1]
    assert json.loads(out)["model"] == "mlp"


@pytest.mark.parametrize("targets", [["stroke", "infarct"], ["stroke,infarct"], ["Stroke, age>50"], ["age>50,ward>1"]])
def test_two_targets_are_refused(call, table, targets):
    code, out, _ = call("schema", table, *(f"--target={one}" for one in targets), "--json")
    [finding] = json.loads(out)["findings"]
    assert (code, finding["code"]) == (2, "command.several-values")
    assert "--ignore" in finding["remedy"]


def test_target_may_have_a_comma_in_its_name(call, rejected, table):
    assert tomllib.loads(call("schema", table, "--target=pain, at rest")[1])["target"]["name"] == "pain, at rest"
    assert "did you mean 'pain, at rest'?" in rejected("schema", table, "--target=pain, at best")


def test_two_members_of_one_name_are_refused(rejected, tmp_path):
    said = rejected("init", tmp_path / "net", "--address=a=127.0.0.1:7001", "--address=a=127.0.0.1:7002")
    assert "name" in said
