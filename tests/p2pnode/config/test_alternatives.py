"""Each choice that a refusal names is accepted by the real command."""

import random
import re

import pytest

from p2pnode.config.settings.needs import ROUNDS_CODE
from p2pnode.config.settings.table import OPTIONS
from tests.pairs.creation import Creation
from tests.pairs.factors import without


def named_choices(refusal):
    return re.findall(r"choose --(recipe|broadcast|rule) ([\w-]+)", refusal)


def test_too_few_nodes_get_exactly_the_choices_that_tolerate_f(tmp_path):
    create, chance, named = Creation(tmp_path), random.Random(0), set()
    others = [{"recipe": "monna"}, {"recipe": "dsgd"}, {"rule": "bulyan"}, {"slices": 2}, {"broadcast": "plain"}, {}]
    for other in others:
        for f in (1, 2):
            row = {"kind": "task", "nodes": chance.randint(3 * f, 4 * f + 1), "f": f, **other}
            for refusal in create(row).refusals:
                named.update(choices := named_choices(refusal))
                for name, value in {*choices, ("recipe", "consensus"), ("broadcast", "reliable")}:
                    assert create(row | {name: value}).accepted == ((name, value) in choices), (row, refusal)
    assert named >= {("recipe", "consensus"), ("broadcast", "reliable")}


@pytest.mark.parametrize(
    "command",
    [
        ("plan", "--nodes=4"),
        ("simulate", "--nodes=4", "--recipe=trimmed"),
        ("init", "net", "--f=1", *(f"--address=n{one}=127.0.0.1:700{one}" for one in range(4))),
    ],
)
def test_other_commands_name_them_too(command, call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert named_choices(call(*command)[2]) == [("recipe", "consensus"), ("broadcast", "reliable")]


def test_undefended_mean_is_not_advised(tmp_path):
    (refusal,) = Creation(tmp_path)({"kind": "task", "nodes": 5, "f": 1, "rule": "mean"}).refusals
    assert named_choices(refusal) == [("rule", "trimmed-mean")]


def test_conflict_names_a_recipe_that_works_and_what_that_recipe_refuses(tmp_path):
    create, row = Creation(tmp_path), {"kind": "task", "nodes": 5, "f": 1, "recipe": "consensus", "slices": 2}
    assert named_choices(*create(row).refusals) == [("recipe", "trimmed")]
    assert create(row | {"recipe": "trimmed"}).accepted
    assert named_choices(*create(row | {"nodes": 4}).refusals) == []
    row |= {"leave_one_out": True}
    assert "choose --recipe consensus without --slices" in create(row | {"recipe": "trimmed"}).refusals[0]
    assert create(without(row, "slices")).accepted


def test_cause_names_the_recipe_that_lacks_rounds():
    causes = [need.cause for one in OPTIONS.values() for need in one.setting.needs if need.code == ROUNDS_CODE]
    assert causes
    assert [cause for cause in causes if "{c.recipe}" not in cause] == []


@pytest.mark.parametrize(
    ("n", "typed", "advice", "followed"),
    [
        (5, "--recipe=consensus --slices=2", "choose --recipe trimmed", "--recipe=trimmed --slices=2"),
        (4, "--secure-aggregation", "out and choose --recipe consensus", "--recipe=consensus"),
        (3, "--secure-aggregation", "or choose f = 0 [", "--secure-aggregation --f=0"),
        (
            5,
            "--shared-noise",
            "add --secure-aggregation and --privacy",
            "--shared-noise --secure-aggregation --privacy=3",
        ),
    ],
)
def test_founders_can_follow_the_advice(n, typed, advice, followed, call, tmp_path):
    command = ("init", tmp_path / "net", "--f=1", *(f"--address=n{one}=127.0.0.1:700{one}" for one in range(n)))
    assert advice in call(*command, *typed.split())[2]
    assert call(*command, *followed.split())[0] == 0
