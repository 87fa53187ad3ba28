from dataclasses import replace

import pytest

from p2pnode.cli.draft.genesis_options import Exchange, Learning, genesis_values
from p2pnode.node.runtime.task_setup import TaskSpec
from p2pnode.training.registry import find

SCRIPT = TaskSpec(find("digits"), None, {"parameters": 11}, b"")


def values(spec=None, recipe="consensus", learning=None, **options):
    return genesis_values(0, recipe, Exchange(**options), learning or Learning(), spec)


def test_small_models_are_sent_unquantized_unless_the_user_chooses():
    large = replace(SCRIPT, model={"parameters": 2**16 + 1})
    made = [values(), values(SCRIPT), values(large), values(SCRIPT, codec="int4"), values(SCRIPT, "trimmed")]
    assert [each["recipe"]["codec"] for each in made] == ["float32", "float32", None, "int4", None]


@pytest.mark.parametrize(("opponents", "chosen", "stated"), [(False, None, None), (True, None, 0), (True, 0.5, 0.5)])
def test_opponents_get_no_outer_momentum(opponents, chosen, stated):
    assert values(replace(SCRIPT, opponents=opponents), outer_momentum=chosen)["recipe"]["outer_momentum"] == stated


def test_sites_spread_their_steps_only_if_the_script_decided_the_rounds():
    planned = replace(SCRIPT, planned=True)
    assert values(planned)["training"]["loop_rounds"] == SCRIPT.defaults.steps
    for other in (values(SCRIPT), values(planned, learning=Learning(steps=5)), values(planned, "trimmed")):
        assert "loop_rounds" not in other["training"]
