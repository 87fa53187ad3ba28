"""All networks of the headline train the same task with the same gradients."""

import pytest
import torch

from benchmarks.headline.networks import ABSENT, ALONE, LONGER, RECIPES, SEEDS, UNDEFENDED, Setting
from benchmarks.support import byzfl_library
from p2pnode.testbed.attacks.aiming.worst import FAR

pytestmark = pytest.mark.long

TASK = """
import torch, p2pnode

x = torch.randn(1500, 8, generator=torch.Generator().manual_seed(0))
samples = x, x[:, :5].argmax(1)

def net():
    return torch.nn.Linear(8, 5)

task = p2pnode.task(net, samples, torch.nn.functional.cross_entropy, test=samples, lr=0.05)
"""


@pytest.fixture
def setting(tmp_path):
    (tmp_path / "small.py").write_text(TASK)
    threads = torch.get_num_threads()
    yield Setting(None, f"{tmp_path}/small.py:task", gradients=20)
    torch.set_num_threads(threads)


@pytest.mark.parametrize("recipe", RECIPES)
def test_measured_recipe_has_its_protocol_and_withstands_what_ruins_the_mean(setting, recipe):
    assert not setting.trial(recipe, FAR, SEEDS[0]).server
    defended, undefended = (setting.train(network, FAR, SEEDS[0]) for network in (recipe, UNDEFENDED))
    assert (defended.reached, undefended.reached) == (1, 1)
    assert defended.curve[-1] == (20, pytest.approx(defended.score, abs=0.001))
    assert defended.score > undefended.score + 0.1


def test_longer_run_has_four_times_the_gradients(setting):
    assert setting.train(LONGER + "consensus", "huge", SEEDS[0]).curve[-1][0] == 80


@pytest.mark.parametrize("network", [UNDEFENDED, "ByzFL Median"])
def test_control_trains_with_the_settings_of_trimmed(setting, network):
    assert setting.trial(network, FAR, SEEDS[0]).training() == setting.trial("trimmed", FAR, SEEDS[0]).training()


def test_site_alone_learns_less_than_the_four_together(setting):
    assert 0.25 < setting.train(ALONE, "none", SEEDS[0]).score < setting.train(UNDEFENDED, ABSENT, SEEDS[0]).score


@pytest.mark.nightly
def test_byzfl_averages_as_our_nodes_do_and_the_attackers_reach_its_rule(setting):
    byzfl_library.install()
    for attack in ("none", ABSENT):
        ours, theirs = (setting.train(network, attack, SEEDS[0]) for network in (UNDEFENDED, "ByzFL Average"))
        assert theirs.score == pytest.approx(ours.score, abs=0.002)
    mean, robust = (setting.train(f"ByzFL {rule}", "ascent", SEEDS[0]) for rule in ("Average", "NNM+TrMean"))
    assert robust.reached == 1
    assert mean.score < robust.score < ours.score
