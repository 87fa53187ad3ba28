"""All networks of the headline train the same task with the same gradients."""

import math
from dataclasses import replace

import pytest
import torch

from benchmarks.headline.networks import (
    ABSENT,
    ALONE,
    FALSE_LABELS,
    REAL,
    RECIPES,
    SEEDS,
    UNDEFENDED,
    Setting,
    byzfl_network,
    rule_and_rate,
)
from benchmarks.support import byzfl_library
from p2pnode.testbed.attacks.aiming.worst import FAR

pytestmark = pytest.mark.long

RATE = 0.05

TASK = f"""
import torch, p2pnode

x = torch.randn(1500, 8, generator=torch.Generator().manual_seed(0))
samples = x, x[:, :5].argmax(1)

def net():
    return torch.nn.Linear(8, 5)

task = p2pnode.task(net, samples, torch.nn.functional.cross_entropy, test=samples, lr={RATE})
"""


@pytest.fixture
def setting(tmp_path):
    (tmp_path / "small.py").write_text(TASK)
    threads = torch.get_num_threads()
    yield Setting(None, f"{tmp_path}/small.py:task", gradients=60)
    torch.set_num_threads(threads)


@pytest.mark.parametrize("recipe", RECIPES)
def test_recipe_withstands_what_ruins_the_mean(setting, recipe):
    defended, undefended = (setting.train(network, FAR, SEEDS[0]) for network in (recipe, UNDEFENDED))
    assert defended.curve[-1] == (60, pytest.approx(defended.score, abs=0.001))
    assert defended.score > undefended.score + 0.1
    assert defended.loss < undefended.loss or math.isnan(undefended.loss)


def test_false_labels_harm_the_mean_more_than_an_absence(setting):
    false, absent = (setting.train(UNDEFENDED, attack, SEEDS[0]) for attack in (FALSE_LABELS, ABSENT))
    assert false.loss > 1.1 * absent.loss


def test_controls_have_the_rate_and_the_schedule_of_trimmed_but_byzfl_has_its_own_rate(setting):
    def rates(network):
        work = setting.work(network, SEEDS[0])
        return [work.lr * work.schedule(done) for done in (0, 0.5, 0.75)]

    assert rates("consensus") == [RATE] * 3
    assert rates("trimmed") == rates(UNDEFENDED) == rates(ALONE) == [RATE, RATE, RATE / 2]
    assert rates(byzfl_network("Median", 0.2)) == [0.2, 0.2, 0.1]
    assert rule_and_rate(byzfl_network("ARC+NNM+Median", 0.0003)) == ("ARC+NNM+Median", 0.0003)


def test_site_alone_learns_less_than_the_four_together(setting):
    assert 0.25 < setting.train(ALONE, "none", SEEDS[0]).score < setting.train(UNDEFENDED, ABSENT, SEEDS[0]).score


def test_only_trimmed_meets_the_withholding_and_only_networks_with_layers_an_attack_on_one(setting):
    networks = *RECIPES, byzfl_network("Median", RATE)
    assert [setting.adapted(one, "ipm,withhold") for one in networks] == ["ipm", "ipm,withhold", "ipm"]
    assert [setting.adapted(one, "last-layer=drift") for one in networks] == [None, *["last-layer=drift"] * 2]


@pytest.mark.nightly
@pytest.mark.parametrize("recipe", RECIPES)
def test_real_nodes_confirm_the_single_process(setting, recipe):
    setting = replace(setting, gradients=300)
    single, real = (setting.train(network, "huge", SEEDS[0]) for network in (recipe, REAL + recipe))
    assert real.reached > 0.9
    assert real.score == pytest.approx(single.score, abs=0.1)


@pytest.mark.nightly
def test_byzfl_averages_as_our_nodes_do_and_the_attackers_reach_its_rule(setting):
    byzfl_library.install()
    average, defended = byzfl_network("Average", RATE), byzfl_network("NNM+TrMean", RATE)
    for attack in ("none", FALSE_LABELS, ABSENT):
        ours, theirs = (setting.train(network, attack, SEEDS[0]) for network in (UNDEFENDED, average))
        assert (theirs.score, theirs.loss) == pytest.approx((ours.score, ours.loss), abs=0.002)
    mean, robust = (setting.train(network, "ascent", SEEDS[0]) for network in (average, defended))
    assert mean.score < robust.score < ours.score
