import numpy as np
import pytest

from p2pnode.node.rounds.certified.rules import common_value, pooled_statistics, trimmed_mean


def test_statistics_are_those_of_the_pooled_data():
    sites = np.random.default_rng(0).normal(np.arange(3)[:, None, None], 1, (3, 50, 4)).astype(np.float32)
    found = pooled_statistics([np.concatenate([site.mean(0), site.var(0)]) for site in sites], 0)
    assert found == pytest.approx(np.concatenate([sites.mean((0, 1)), sites.var((0, 1))]), rel=1e-5)


@pytest.mark.parametrize("seed", range(5))
def test_any_bits_of_one_member_leave_the_result_among_the_honest_values(seed):
    random = np.random.default_rng(seed)
    honest = random.uniform(1, 2, (2 + seed, 2000)).astype(np.float32)
    false = np.frombuffer(random.bytes(8000), np.float32).copy()
    false[:3] = false[-3:] = np.nan, np.inf, -np.inf
    rows = [false, *honest]
    mean, statistics = trimmed_mean(rows, 1), pooled_statistics(rows, 1)
    assert ((honest.min(0) <= mean) & (mean <= honest.max(0))).all()
    assert 1 <= statistics.min() <= statistics.max() <= 3
    assert mean.tobytes() == trimmed_mean(rows[::-1], 1).tobytes()
    assert 1e30 < pooled_statistics(rows, 0).max() < np.inf


def test_f_members_can_neither_set_nor_remove_a_common_value():
    assert common_value([b"x", b"a", b"a"], 1) == b"a"
    assert common_value([b"a", b"a", b"b", b"c"], 1) == b"\0"
