"""No option of any command drops a typed value in silence."""

import json
import re
import tomllib

import pytest
import typer

from p2pnode.cli import app
from p2pnode.cli.command import Command
from p2pnode.cli.script_words import script_of
from p2pnode.findings import Refusal
from scripts.reference import all_commands

pytestmark = pytest.mark.long


COMMANDS = {name.removeprefix("p2pnode "): one for name, one in all_commands().items()}

LISTS = {"--accomplices", "--attack", "--categories", "--class-shares", "--classes", "--columns", "--ignore", "--keep"}
"""The options that take a list with commas."""

TOKEN = "s3cr3t-s3cr3t-s3cr3t-s3cr3t"


@pytest.fixture
def parse(capsys):
    """Parses the words of a command, and does not run it: its context, and what it has printed."""

    def run(name, *words, **settings):
        context = COMMANDS[name].make_context(name, list(words), **settings)
        printed = capsys.readouterr()
        assert printed.out == ""
        return context, printed.err

    return run


@pytest.fixture
def table(tmp_path):
    path = tmp_path / "site.csv"
    rows = (f"{30 + i * 7 % 41},{i % 2},{i % 3},{i // 7 % 2},{i // 5 % 2},{i // 3 % 2}" for i in range(60))
    path.write_text("\n".join(['age,hiv,ward,stroke,infarct,"pain, at rest"', *rows]))
    return path


@pytest.mark.parametrize("name", COMMANDS)
def test_every_option_keeps_all_its_values_or_names_the_dropped_one(parse, monkeypatch, name):
    command = COMMANDS[name]
    assert isinstance(command, Command)
    # Values stay as they are typed, so that the same two suit every option, and no argument is required.
    for kind in {type(one) for one in command.params}:
        monkeypatch.setattr(kind, "process_value", lambda _self, _context, value: value)
    for option in command.options:
        flag = option.opts[0]
        if option.is_flag:
            assert parse(name, flag, option.opts[-1])[1] == ""
            for negation in option.secondary_opts:
                context, said = parse(name, flag, negation)
                if name != "next propose" or context.params[option.name] is False:  # it refuses its inherited ones
                    assert context.params[option.name] is False
                    assert f"{negation} replaces {flag}," in said
            continue
        words = f"{option.opts[-1]}=first", flag, "second"
        if flag == "--target":
            with pytest.raises(Refusal, match="--target first --target second"):
                parse(name, *words)
            continue
        context, said = parse(name, *words)
        if option.multiple:
            assert (list(context.params[option.name]), said) == (["first", "second"], "")
        elif flag in LISTS or (flag == "--device" and name in ("testnet", "plan")):
            assert (context.params[option.name], said) == ("first,second", "")
        else:
            assert not re.search(r"\ba list\b|commas|\d,\d", option.help), f"{flag} needs the annotation CommaList"
            assert context.params[option.name] == "second"
            assert f"{flag} second replaces {flag} first," in said


def test_groups_of_commands_have_no_option_with_a_value():
    groups = [typer.main.get_command(app)]
    for group in groups:
        groups += [one for one in group.commands.values() if hasattr(one, "commands")]
        assert [one.name for one in group.params if not one.is_flag or one.secondary_opts] == []


def test_note_names_each_dropped_value_once(parse):
    context, said = parse("testnet", "--f=1", "--f", "3", "--f=2", "--f=1", "--f=3")
    assert context.params["f"] == 3
    assert said == (
        "note --f 3 replaces --f 1 and --f 2, as only the last one counts. Remedy: give only one of them "
        "[command.repeated]\n"
    )


@pytest.mark.parametrize(("flag", "word", "items"), [("--attack", "all", "nan"), ("--class-shares", "equal", "9,1")])
def test_word_for_a_whole_list_is_not_joined_to_one(parse, flag, word, items):
    context, said = parse("simulate", flag, word, flag, items)
    assert context.params[flag[2:].replace("-", "_")] == items
    assert f"{flag} {items} replaces {flag} {word}," in said


@pytest.mark.parametrize(
    ("words", "name", "value"),
    [
        ("--f=1 --f 1", "f", 1),
        ("--target=ill --target ill", "target", "ill"),
        ("--columns=a,b --columns=c --columns=a,b", "columns", "a,b,c"),
        ("--ignore= --ignore=a", "ignore", "a"),
        ("--class-shares=0.25 --class-shares=0.25 --class-shares=0.5", "class_shares", "0.25,0.25,0.5"),
        ("--class-shares=equal --class-shares=equal", "class_shares", "equal"),
        ("--attack=ipm=1 --attack=ipm=10", "attack", "ipm=1,ipm=10"),
        ("--image --f --f=1", "f", 1),
    ],
)
def test_nothing_is_noted_if_no_value_is_lost(parse, words, name, value):
    context, said = parse("testnet", *words.split())
    assert (context.params[name], said) == (value, "")


@pytest.mark.parametrize("between", [",", " --attack="])
@pytest.mark.parametrize(("first", "last"), [("equivocate=5", "equivocate=9"), ("poison", "poison-alie")])
def test_attack_that_a_later_one_overrides_is_noted(parse, between, first, last):
    said = parse("testnet", *f"--attack={first}{between}alie,{last}".split())[1]
    assert f"--attack {last} replaces --attack {first}," in said


@pytest.mark.parametrize("command", ["testnet", "init net --address=a=127.0.0.1:7001"])
def test_words_of_a_script_are_left_alone(parse, command):
    script = "python", "train.py", "--lr=2", "--lr=3", "--ignore=c"
    context, said = parse(*command.split(), "--lr=1", "--ignore=a", "--ignore=b", "--", *script)
    assert (context.params["lr"], context.params["ignore"], script_of(context), said) == (1, "a,b", script, "")


def test_shell_completion_neither_notes_nor_refuses(parse):
    assert parse("testnet", "--f=1", "--f=2", "--target=a", "--target=b", resilient_parsing=True)[1] == ""


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("members relay", f"home url --from=ws://old:1/{TOKEN} --from=wss://user:{TOKEN}@new/path/{TOKEN[:12]}"),
        ("members relay", f"home url --from=old:1/{TOKEN} --from={TOKEN}"),
        ("relay", f"folder --address=wss://old/{TOKEN} --address=new:1"),
    ],
)
def test_note_has_no_secret_of_a_relay(parse, command, words):
    said = parse(command, *words.split())[1]
    assert "old" in said
    assert "s3cr3t" not in said


def test_no_ignored_column_becomes_a_feature(call, table):
    code, out, _ = call("schema", table, "--target=stroke", "--ignore=hiv", "--ignore=ward,infarct")
    assert (code, [one["name"] for one in tomllib.loads(out)["columns"]]) == (0, ["age", "pain, at rest"])


def test_note_leaves_json_valid(call, table):
    _, out, err = call("schema", table, "--target=stroke", "--model=linear", "--model=mlp", "--json")
    assert json.loads(out)["model"] == "mlp"
    assert "--model mlp replaces --model linear" in err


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
