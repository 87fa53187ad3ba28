"""Every command, flag, name, setting, signature and import of a release still works."""

import ast
import inspect
import json
import pkgutil
import re
import shutil
import subprocess
import sys
from functools import cache, reduce
from importlib import import_module
from pathlib import Path

import pytest
import typer

from p2pnode import compat
from p2pnode.aggregation.rule import Inputs
from p2pnode.cli import app
from p2pnode.compat.moved import MOVED
from p2pnode.config.genesis import Genesis
from p2pnode.config.recipe import build_recipe
from p2pnode.config.settings import check
from p2pnode.config.settings.mistakes import table_in
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.protocols.committee import Committee
from tests import ideal
from tests.own_code import modules_as_before  # noqa: F401  a fixture
from tests.raising import raises

OTHER_DEFAULT = {("ed30eb0", "p2pnode testnet --attack"), ("ed30eb0", "p2pnode.task lr")}
"""Where a later release contradicts this one. The upgrade page names each."""

NODE = {"name": "a", "listen": "h:1"}


@cache
def command(path):
    parent, _, name = path.rpartition(" ")
    return command(parent).commands[name] if parent else typer.main.get_command(app)


def test_commands_take_their_arguments_in_the_same_order(facts):
    arguments = [fact.rpartition(" ") for fact in facts("argument")]
    for path in facts("command"):
        then = [name for of, _, name in arguments if of == path]
        now = [one for one in command(path).params if one.param_type_name == "argument"]
        assert [one.name.upper() for one in now[: len(then)]] == then, path
        assert not any(one.required for one in now[len(then) :]), path


def test_flags_keep_their_defaults(facts, release):
    for fact in facts("flag"):
        whole, _, default = fact.removesuffix(" (required)").partition(" = ")
        path, _, flag = whole.rpartition(" ")
        options = {name: one for one in command(path).params for name in (*one.opts, *one.secondary_opts)}
        assert flag in options, fact
        if not default or (release, whole) in OTHER_DEFAULT:
            continue
        if options[flag].default is None:  # a later option can change it
            assert re.search(rf"(?i)default\b.*\b{re.escape(default)}\b", options[flag].help), fact
        else:
            assert (str(options[flag].default) or '""') == default, fact


def test_network_without_a_table_keeps_its_default_recipe(call, tmp_path):
    assert call("init", tmp_path, "--address", "a=127.0.0.1:7000")[0] == 0
    assert Genesis.load(tmp_path / "genesis.json").recipe.name == "trimmed"


@pytest.mark.long
def test_rules_attacks_recipes_and_tasks_keep_their_names(facts, call):
    listed = cache(lambda kind: {row["name"] for row in json.loads(call("list", kind, "--json")[1])})
    for kind, name in map(str.split, facts("name")):
        assert name in listed(kind)


def test_settings_keep_their_defaults(facts):
    pairs = [fact.split(" = ") for fact in facts("setting") if " = " in fact]
    written = {key: ast.literal_eval(value) for key, value in pairs}
    assert check(NodeConfig, NODE | written, "test") == NodeConfig(**NODE)


def test_former_setting_takes_effect_and_contradictions_are_refused():
    assert NodeConfig(**NODE, pieces=3, linger_s=2.0) == NodeConfig(**NODE, micro_batches=3, shutdown_grace_s=2.0)
    with raises("settings.invalid", match="pieces .*micro_batches"):
        check(NodeConfig, NODE | {"pieces": 2, "micro_batches": 3}, "test")


def test_genesis_keeps_its_keys_and_defaults(facts):
    for fact in facts("genesis"):
        path, _, default = fact.removesuffix(" (required)").partition(" = ")
        *tables, key = path.split(".")
        field = reduce(lambda table, name: table_in(table.model_fields[name].annotation), tables, Genesis).model_fields[
            key
        ]
        now = field.get_default(call_default_factory=True)
        assert not default or repr([*now] if isinstance(now, tuple) else now) == default, fact


@pytest.mark.long
def test_functions_and_classes_take_the_same_calls(facts, release):
    for fact in facts("python", "import"):
        path, _, listed = fact.removesuffix(")").partition("(")
        found = pkgutil.resolve_name(path)
        if "(" not in fact:  # a property, or a class that users do not construct
            continue
        signature, renamed = inspect.signature(found), compat.FIELDS.get(found.__name__, {})
        listed = [*{"self"} & {*signature.parameters}, *filter(None, listed.split(", "))]
        then = {renamed.get(name, name): default for name, _, default in (one.partition("=") for one in listed)}
        for name in [name for name in then if name.startswith("*") and name != "*"]:  # *args and **keywords
            assert name in (str(one).partition(":")[0] for one in signature.parameters.values()), fact
            del then[name]
        positional = [*then][: [*then, "*"].index("*")]
        keywords = {name: name for name in then if name not in (*positional, "*")}
        assert all(name == value for name, value in signature.bind(*positional, **keywords).arguments.items()), fact
        for name, default in then.items():
            if default and (release, f"{path} {name}") not in OTHER_DEFAULT:
                assert re.sub(r"<function .*", "<function>", repr(signature.parameters[name].default)) == default, fact


def test_former_fields_are_keywords_and_attributes():
    assert Inputs(per_liar=2, spare=1) == Inputs(2, 1)
    assert Inputs(2, 1).per_liar == 2
    situation = pkgutil.resolve_name("p2pnode.byzantine.vectors.Situation")
    made = situation(None, (), None, 7, 1, liars=2, rule="mean", generator=None)
    assert made.liars == made.byzantine == 2


NAMED_IN_THE_MANUAL = """
    aggregation.Rule aggregation.aggregate aggregation.mix aggregation.rule.Parameter byzantine.behaviour
    byzantine.vectors.Situation codec.HELD_MAX codec.MESSAGE_BYTES_MAX learning.weights.Fingerprint
    net.budget.KNOCKS_PER_S net.budget.KNOCKS_SAVED net.budget.KNOCKS_SAVED_PER_MEMBER net.conduct.BAN_MAX_S
    net.conduct.THRESHOLD node.DEFERRED_MAX node.RETAINED_STEPS_MAX node.RETAINED_STEPS_MIN node.process.run_node
    process testbed.attacks.byzantine_node training.weights.Fingerprint
"""
"""Below `p2pnode`, in the text or the Dockerfile of any release."""


@pytest.mark.parametrize("name", NAMED_IN_THE_MANUAL.split())
def test_path_that_a_manual_named_can_be_imported(name):
    assert pkgutil.resolve_name(f"p2pnode.{name}")


@pytest.mark.long
@pytest.mark.parametrize("former", MOVED)
def test_moved_module_has_its_names_under_its_former_path(former):
    old, present = import_module(former), import_module(MOVED[former])
    names = [name for name, value in vars(present).items() if not name.startswith("_") and not inspect.ismodule(value)]
    assert [name for name in names if getattr(old, name) is not getattr(present, name)] == []


@pytest.mark.parametrize("module", compat.EXPORTS)
def test_moved_name_is_still_in_its_former_module(module):
    for former, present in compat.EXPORTS[module].items():
        assert getattr(import_module(module), former) is pkgutil.resolve_name(present)


def test_setting_an_attribute_under_a_former_path_takes_effect(monkeypatch):
    monkeypatch.setattr("p2pnode.training.transfers.CHUNK", 7)
    assert import_module("p2pnode.training.parameters.transfers").CHUNK == 7


def test_step_protocol_takes_a_recipe_under_its_former_path():
    former, recipe = import_module("p2pnode.node.steps.step_protocol"), build_recipe("trimmed", Committee(5, 1))
    protocol = former.StepProtocol(ideal.party(n=5), recipe, 9, 3, first_step=2, said={})
    assert (protocol.plan, protocol.present_step, protocol.retained) == (recipe.step_plan(9), 2, 3)
    assert all(hasattr(protocol, name) for name in former._PLACES)


def test_unknown_module_is_still_unknown():
    with pytest.raises(ModuleNotFoundError):
        import_module("p2pnode.net.sand")


@pytest.mark.long
def test_dropped_example_still_learns(call, modules_as_before):  # noqa: F811
    task = Path(__file__).parents[2] / "examples/tiny_transformer.py:task"
    options = ("--nodes", 1, "--byzantine", 0, "--recipe", "dsgd", "--schedule", "random", "--seeds", 1, "--steps", 20)
    code, out, error = call("simulate", "--train", "--task", task, *options, "--json")
    assert code == 0, error
    assert json.loads(out)["accuracy_min"] > 0.2, "guessing gives 0.04"


def test_program_of_the_first_release_runs_its_protocols(tmp_path):
    shutil.copytree(Path(compat.__file__).parent / "toplevel", tmp_path / "protocols")  # as setup.py installs it
    shutil.copy(Path(__file__).with_name("first_protocols.py"), tmp_path)
    subprocess.run([sys.executable, "first_protocols.py"], cwd=tmp_path, check=True)
