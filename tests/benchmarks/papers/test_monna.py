"""The attack of MoNNA's authors must shorten the model by a share that nearest-neighbour averaging lets pass."""

import numpy as np
import pytest
import torch

from benchmarks.papers.monna import attacked_exchange, halving_search

pytestmark = pytest.mark.long


def test_search_approaches_zero_while_nothing_gains():
    tried = []
    assert halving_search(lambda x: tried.append(x) or 0.0) == 0
    assert tried[:6] == pytest.approx([0, 1, 0.2, 0.04, 0.008, 0.0016])


def test_search_doubles_its_steps_while_they_gain():
    assert halving_search(lambda x: x) == 2**15 - 1


@pytest.mark.parametrize("spread", [3e-4, 1e-3, 1e-2])
def test_rule_keeps_all_false_models_and_they_shorten_the_aggregate(spread):
    random = torch.Generator().manual_seed(0)
    honest = torch.randn(2000, generator=random) + spread * torch.randn(21, 2000, generator=random)
    mixed, kept = attacked_exchange(honest, np.random.default_rng(0))
    assert kept == pytest.approx(1, abs=0.2)
    shortened = 1 - float(mixed.mean(dim=0).norm() / honest.mean(dim=0).norm())
    assert spread / 5 < shortened * 16 / 5 < spread * 1.2
