from collections import Counter

import pytest

import p2pnode
from p2pnode.loop import environment

LABELS = ["cat", "dog", "eel", "fox"] * 50


def test_real_site_keeps_all_its_samples():
    assert p2pnode.shard(LABELS) == p2pnode.shard(200) == list(range(200))


@pytest.mark.parametrize("alpha", [None, 0.05])
def test_members_of_a_testnet_get_disjoint_parts(monkeypatch, alpha):
    parts = []
    for index in range(4):
        for name, value in environment.of_shard(index, 4, 0, alpha).items():
            monkeypatch.setenv(name, value)
        parts.append(p2pnode.shard(LABELS))
    assert sorted(sample for part in parts for sample in part) == list(range(200))
    most = max(max(Counter(LABELS[sample] for sample in part).values()) for part in parts)
    assert (most > 35) == (alpha is not None)
