"""Tests a scenario's properties and command. `test_sweep` tests that the command repeats the run."""

import pytest

from p2pnode.config.recipe import build_recipe
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.testbed.simulation.scenario import training_settings
from p2pnode.training.tasks.registry import TASKS
from tests.scenarios import scenario


def test_last_nodes_are_byzantine():
    plan = scenario("trimmed", ("alie",), nodes=9, byzantine=2, f=2)
    assert (plan.honest, plan.byzantine_members) == (tuple(range(7)), (7, 8))
    assert (plan.committee.n, plan.committee.f) == (9, 2)


@pytest.mark.parametrize(("attacks", "origins"), [((), [0, 0, 0, 0]), (("silent",), [0, 3, 0, 3])])
def test_odd_seeds_give_a_single_broadcast_a_byzantine_origin(attacks, origins):
    assert [scenario("reliable", attacks).origin(seed) for seed in range(4)] == origins


def test_single_broadcast_has_one_slot():
    plan = scenario("signed-echo", steps=5)
    assert plan.alone
    assert (plan.steps, plan.recipe.slots(0), plan.recipe.exchanges[0].broadcast) == (1, 1, "signed-echo")
    assert not scenario("trimmed", nodes=5).alone


def test_command_contains_every_choice():
    plan = scenario("trimmed", ("alie", "equivocate"), "crash", nodes=9, byzantine=2, f=2, steps=3)
    assert plan.command(17) == (
        "p2pnode simulate --nodes 9 --byzantine 2 --f 2 --recipe trimmed --attack alie,equivocate --schedule crash "
        "--steps 3 --seeds 1 --first-seed 17"
    )


def test_command_without_byzantine_nodes_has_no_attack():
    assert "--attack" not in scenario("reliable").command(0)


def test_command_repeats_changed_options(tmp_path):
    plan = scenario(
        "trimmed",
        nodes=5,
        rule="median",
        broadcast="plain",
        sub_rounds=2,
        train=training_settings("digits", "trimmed", 2, alpha=0.5, lr=0.25, lr_decay_every=7),
        data_dir=tmp_path / "a b",
        real_signatures=True,
        beyond_the_bound=True,
    )
    words = plan.command(0)
    for part in (
        "--rule median",
        "--broadcast plain",
        "--sub-rounds 2",
        "--task digits",
        "--train --no-balance --alpha 0.5 --local-batch 32",
    ):
        assert part in words
    assert f"--data-dir '{tmp_path}/a b'" in words
    assert words.endswith("--real-signatures")
    assert "--beyond-the-bound" in words


def test_training_defaults_come_from_recipe_then_task():
    digits = TASKS["digits"]
    ours = training_settings("digits", "trimmed", 7, lr=0.25, alpha=None)
    assert (ours.task, ours.steps, ours.lr, ours.alpha) == ("digits", 7, 0.25, None)
    assert (ours.local_batch, ours.momentum) == (digits.local_batch, digits.momentum)
    assert training_settings("digits", "jungle-rb", 7).momentum == RECIPES["jungle-rb"].momentum == 0.0
    assert training_settings("digits", "jungle-rb", 7, momentum=0.5).momentum == 0.5


def test_further_recipe_options_are_applied_and_repeated(monkeypatch):
    passed = {}

    def choosing(*choices, **options):
        passed.update(options)
        return build_recipe(*choices, guarded=options["guarded"])

    monkeypatch.setattr("p2pnode.testbed.simulation.sweep.build_recipe", choosing)
    plan = scenario("trimmed", nodes=5, options=(("local_steps", 3), ("wire", "float16"), ("staleness", 0)))
    assert (passed["local_steps"], passed["wire"]) == (3, "float16")
    assert "--recipe trimmed --local-steps 3 --wire float16 --staleness 0" in plan.command(0)
