from dataclasses import replace

import pytest

from p2pnode.cli.draft import drafting
from p2pnode.config.settings.table import choose
from p2pnode.node.runtime.task_setup import TaskSpec
from p2pnode.training.tasks.registry import find

SCRIPT = TaskSpec(find("digits"), None, {"parameters": 11}, b"")


@pytest.fixture
def values(monkeypatch):
    def drafted(spec=None, recipe="consensus", sites=0, **options):
        monkeypatch.setattr(drafting, "_task_spec", lambda *_: spec)
        return drafting.draft_network(choose(recipe=recipe, **options), 0, sites=sites).values

    return drafted


def test_small_models_are_sent_unquantized_unless_the_user_chooses(values):
    large = replace(SCRIPT, model={"parameters": 2**16 + 1})
    made = [values(), values(SCRIPT), values(large), values(SCRIPT, codec="int4"), values(SCRIPT, "trimmed")]
    assert [each["recipe"]["codec"] for each in made] == ["float32", "float32", "int2", "int4", None]


@pytest.mark.parametrize(("opponents", "chosen", "stated"), [(False, None, None), (True, None, 0), (True, 0.5, 0.5)])
def test_opponents_get_no_outer_momentum(values, opponents, chosen, stated):
    assert values(replace(SCRIPT, opponents=opponents), outer_momentum=chosen)["recipe"]["outer_momentum"] == stated


def test_trimmed_pools_running_statistics_wherever_it_can_and_may(values):
    normed = replace(SCRIPT, running_statistics=True)
    assert values(normed, "trimmed", 5)["certify"] is True
    for other in (
        values(SCRIPT, "trimmed", 5),
        values(normed, "trimmed", 5, certify=False),
        values(normed, "trimmed", 5, privacy=8.0, site_samples=1000),
        values(normed, "trimmed", 129),
        values(normed, "circles", 40),
        values(normed, "consensus", 5),
    ):
        assert other["certify"] is False


def test_sites_state_their_epochs_unless_their_sizes_are_hidden(values):
    assert all(values(SCRIPT, recipe)["training"]["common_epoch"] for recipe in ("trimmed", "consensus"))
    for other in (values(), values(SCRIPT, privacy=8.0), values(SCRIPT, secure_aggregation=True)):
        assert "common_epoch" not in other["training"]


def test_sites_spread_their_steps_only_if_the_script_decided_the_rounds(values):
    planned = replace(SCRIPT, planned=True)
    assert values(planned)["training"]["loop_rounds"] == SCRIPT.defaults.steps
    for other in (values(SCRIPT), values(planned, steps=5), values(planned, "trimmed")):
        assert "loop_rounds" not in other["training"]
