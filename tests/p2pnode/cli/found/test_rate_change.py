import pytest

from p2pnode.cli.found.rate_change import rate_change
from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from tests.loopback import found_network
from tests.loops import a_model, homes_for

pytestmark = pytest.mark.long


def told(home, step, steps, local_batch=None, **config):
    genesis = Genesis.load(home.genesis)
    following = next_genesis(
        genesis, ChangeDocument(network=genesis.network.hex(), steps=steps, local_batch=local_batch), step
    )
    note = rate_change(genesis, following, step, NodeConfig.load(home.config).model_copy(update=config))
    return note and note.message


@pytest.mark.parametrize(
    ("training", "step", "steps", "words"),
    [
        ({"lr_cooldown": 0.5}, 90, 200, "rises from 0.02 to 0.1 at step 90, and falls to 0 by the new end"),
        ({"lr_cooldown": 0.5}, 100, 110, "rises from 0 to 0.0182 at step 100, and falls to 0 by the new end"),
        ({"lr_cooldown": 0.5}, 45, 50, "drops from 0.1 to 0.02 at step 45, and falls to 0 by the new end"),
        ({"lr_cooldown": 0.5}, 10, 200, "stays 0.1 at step 10, and falls to 0 by the new end"),
        ({"lr_decay_every": 50}, 90, 200, "stays 0.05 at step 90, and its decay ends at 0.025"),
        ({}, 90, 200, "stays 0.1"),
    ],
)
def test_note_has_the_figures_of_the_built_in_schedule(tmp_path, training, step, steps, words):
    training = {"lr": 0.1, "momentum": 0.9, "lr_decay_every": 0, **training}
    _, [home] = found_network(tmp_path, 1, 0, steps=100, recipe={"name": "trimmed"}, training=training)
    assert told(home, step, steps) == f"with {steps} steps, the learning rate {words}"
    assert told(home, step, 100, local_batch=3) is None


def test_sites_with_their_own_code_are_told_to_fit_their_schedules(tmp_path):
    [home] = homes_for(a_model(), tmp_path / "momentum", rounds=100, outer_lr=0.7, outer_momentum=0.9)
    assert told(home, 90, 200, script=("python", "train.py")) == (
        "with 200 steps, each script keeps its own learning rate schedule; the outer step's rate rises from 0.308 to "
        "0.7 at step 90, and falls to 0.21 by the new end. Remedy: each site must fit its schedule to the new length "
        "of 200 rounds, which are 800 optimizer steps here, and start its node again. A script also fits its steps= "
        "and its epochs. Its own checkpoint restores the old length, so make the scheduler anew, and advance it to "
        "network.global_step"
    )
    [home] = homes_for(a_model(), tmp_path / "plain", rounds=100, outer_momentum=0.0)
    note = told(home, 20, 50, task="job.py:task")
    assert "unless the task has its own optimizer" in note
    assert "each site must fit that schedule to the new length of 50 rounds" in note
    assert "outer" not in note


@pytest.mark.parametrize(("f", "before", "last"), [(0, 0.308, 0.21), (1, 0.196, 0.07)])
def test_outer_rate_is_that_of_the_networks_own_rule(tmp_path, f, before, last):
    _, homes = found_network(tmp_path, 4, f, steps=100, recipe={"name": "consensus", "local_steps": 10})
    assert f"rises from {before} to 0.7 at step 90, and falls to {last} by the new end" in told(homes[0], 90, 200)
