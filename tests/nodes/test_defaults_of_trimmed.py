"""A new network of `trimmed` rotates, waits and cools down. An existing one, and a user's own choices, stay."""

import asyncio
import sys
from types import SimpleNamespace

import pytest
import uvloop

from p2pnode.config.draft import genesis_values
from p2pnode.config.genesis import RecipeSettings
from p2pnode.config.settings.declaration import Facts
from p2pnode.config.settings.table import choose, inherited
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.steps import step_engine
from p2pnode.node.steps.resume import start_wait
from p2pnode.protocols.committee import Committee
from p2pnode.testbed.simulation.sweep import Sweep
from p2pnode.training.tasks.registry import TASKS
from tests.loopback import found_network, until
from tests.running_nodes import make, run_all
from tests.scenarios import sweep


@pytest.mark.parametrize(
    ("chosen", "existing", "new"),
    [
        ({}, ("trimmed-mean", 0, 0), ("judged-trimmed-mean", 0, 600)),
        ({"patience": 9.0}, ("trimmed-mean", 9, 0), ("judged-trimmed-mean", 9, 600)),
        ({"rule": "trimmed-mean", "patience": 0.0}, ("trimmed-mean", 0, 0), ("trimmed-mean", 0, 0)),
        ({"redundancy": 2}, ("trimmed-mean", 0, 0), ("rotated-trimmed-mean", 0, 0)),
        ({"name": "jungle-rb"}, ("trimmed-mean", 0, 0), ("trimmed-mean", 0, 0)),
    ],
)
def test_only_a_new_genesis_has_the_new_rule_and_waits(chosen, existing, new):
    settings = RecipeSettings(**chosen)
    recipes = [one.recipe(Committee(9, 1)) for one in (settings, settings.for_new_network())]
    assert [(one.exchanges[0].rule, one.patience_s, one.patience_max_s) for one in recipes] == [existing, new]


@pytest.mark.parametrize(
    ("task", "chosen", "facts", "cooldown"),
    [
        ("digits", {}, {}, 0.5),
        ("digits", {"lr_cooldown": 0.0}, {}, 0),
        ("digits", {"lr_decay_every": 9}, {}, 0),
        ("digits", {"recipe": "monna"}, {}, 0),
        ("digits", {}, {"own_optimiser": True}, 0),
        ("mnist", {}, {}, 0),
    ],
)
def test_rate_cools_down_only_if_it_has_no_other_schedule(task, chosen, facts, cooldown):
    values, _ = genesis_values(choose(**chosen), Facts(new=True, source="task", **facts), TASKS[task].schedule)
    assert (values["training"]["lr_cooldown"], values["training"]["steps"]) == (cooldown, TASKS[task].steps)


@pytest.mark.parametrize(
    ("chosen", "source", "local_steps", "lr"),
    [
        ({}, "task", 10, 0.05),
        ({}, "script", 10, 0.05),
        ({"local_steps": 1}, "task", 1, 0.5),
        ({"staleness": 1}, "task", None, 0.5),
        ({"slices": 2}, "task", None, 0.5),
        ({}, "table", None, 0.5),
    ],
)
def test_draft_states_ten_local_steps_and_one_option_brings_the_papers_settings_back(chosen, source, local_steps, lr):
    facts = Facts(new=True, source=source)
    values, _ = genesis_values(choose(recipe="trimmed", **chosen), facts, TASKS["mnist-mlp"].schedule)
    assert (values["recipe"]["local_steps"], values["training"]["lr"]) == (local_steps, lr)


@pytest.mark.parametrize(
    ("present", "given", "local_steps"),
    [
        ({}, {}, 1),
        ({"local_steps": 10}, {}, 10),
        ({"local_steps": 10}, {"staleness": 1}, None),
        ({"local_steps": 4}, {"slices": 2}, 4),
        ({"privacy": 3.0}, {}, None),
    ],
)
def test_next_run_keeps_the_local_steps_unless_they_were_a_default_that_gives_way(present, given, local_steps):
    old, chosen = choose(recipe="trimmed", steps=9, **present), choose(**given, given=frozenset(given))
    assert inherited(old, chosen, ())["local_steps"] == local_steps


def test_node_waits_at_a_start_but_not_after_a_change_and_by_default_not_in_an_existing_network():
    def seconds(step, first_step=0, patience_max_s=600, scripted=False, **settings):
        genesis = SimpleNamespace(first_step=first_step, resolved_recipe=SimpleNamespace(patience_max_s=patience_max_s))
        config = NodeConfig.model_construct(**settings)
        return start_wait(genesis, config, step, SimpleNamespace(length=9, scripted=scripted))

    assert [seconds(0), seconds(7), seconds(7, scripted=True), seconds(7, 7, start_wait_s=30)] == [900, 0, 900, 0]
    assert [seconds(0, patience_max_s=0), seconds(0, patience_max_s=0, start_wait_s=30)] == [0, 30]


@pytest.mark.parametrize(("words", "cooldown"), [((), "0.5"), (("--lr-cooldown", "0"), "0.0")])
def test_simulation_has_the_chosen_cooldown_and_so_has_its_repetition(call, monkeypatch, words, cooldown):
    commands = []
    monkeypatch.setattr(Sweep, "checked", lambda self: sys.exit(commands.append(self.scenario(0).command(0))))
    code, _, error = call("simulate", "--recipe=trimmed", "--nodes=5", "--byzantine=1", "--train", *words)
    assert code == 0, error
    assert f"--lr-cooldown {cooldown} " in commands[0] + " "


def test_search_runs_with_and_without_the_waits():
    assert {sweep("trimmed", nodes=5).scenario(seed).recipe.patience_max_s for seed in range(8)} == {0, 600}


def test_nodes_wait_for_a_member_that_has_not_started_and_name_it(tmp_path, monkeypatch):
    monkeypatch.setattr(step_engine, "QUIET_S", 0.0)
    _, homes = found_network(tmp_path, 5, 1, steps=1, start_wait_s=None)

    def named(node):
        return "node4" in {one["peer"] for one in node._log.of("waits for start")}

    async def work():
        early = [make(home) for home in homes[:4]]
        running = asyncio.ensure_future(run_all(*early))
        await until(lambda: all(map(named, early)), "they name the fifth", 30)
        status = early[0].status()
        assert (status["waiting_for"], 0 < status["waiting"]["begins_in"] <= 900) == (["node4"], True)
        return [*await run_all(make(homes[4])), *await running]

    assert [result.aggregated["node4"] for result in uvloop.run(work())] == [1] * 5
