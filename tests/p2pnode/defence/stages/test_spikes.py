import numpy as np
import pytest

from p2pnode.defence.stages.spikes import LENGTH_MIN, RANK, cut_spikes
from p2pnode.defence.stages.tensor_norm import TensorNorm
from p2pnode.updates.kernels import CHUNK
from tests.p2pnode.node.rounds.masked.test_updates import Sites


def cut(mean, most):
    cut_spikes(result := mean.astype(np.float32), most, np.zeros(len(mean), np.float32).take)
    return result


@pytest.mark.parametrize("length", [LENGTH_MIN, CHUNK + 1, 3 * CHUNK + 300])
def test_spikes_shrink_by_no_more_than_attackers_can_have_added(length):
    for seed in range(10):
        mean = np.random.default_rng(seed).standard_t(2, length).round()
        limit = 2 * np.sort(np.abs(mean))[-RANK]
        spikes = mean - mean.clip(-limit, limit)
        np.testing.assert_allclose(mean - cut(mean, 3), 3 * spikes / np.linalg.norm(spikes), atol=1e-3)


def test_ordinary_means_small_models_and_networks_without_attackers_lose_nothing():
    ordinary, single = np.random.default_rng(0).standard_normal(CHUNK, np.float32), np.eye(1, CHUNK)[0]
    for mean, most in ((ordinary, 9), (single[: LENGTH_MIN - 1], 9), (single, 0), (0 * single, 9)):
        assert np.array_equal(cut(mean, most), mean)


def test_attacker_cannot_spend_the_bound_on_one_weight_but_all_sites_can():
    sites, single = Sites(5, 1, length=LENGTH_MIN), np.eye(1, LENGTH_MIN)[0]
    assert sites.move([(1 - single) / 64] * 4 + [single])[0] == pytest.approx(0.05, rel=0.1)
    assert sites.move([single] * 5)[0] == pytest.approx(0.8, rel=0.1)


@pytest.mark.parametrize(("move", "left"), [(-1, 0), (-0.5, 0.5), (1, 1.8)], ids=["pruned", "clamped", "grown"])
def test_way_of_a_weight_towards_zero_is_no_spike(move, left):
    sites, single = Sites(5, 1, length=LENGTH_MIN), np.eye(1, LENGTH_MIN)[0]
    for site in sites.sites:
        site.norm = TensorNorm([slice(0, 9), slice(9, LENGTH_MIN)])
        site.norm.codes[0] += 20
    assert sites.move([move * single] * 5, start=1)[0] == pytest.approx(left, abs=0.04)
