from dataclasses import replace
from pathlib import Path

import pytest
import torch

from benchmarks.quality.training import Site, alone, batches, pooled, prepare
from p2pnode.errors import ConfigError

pytestmark = pytest.mark.long


def test_site_trains_a_copy_to_the_same_weights_in_rounds_as_at_once():
    work, model = prepare("table", Path(), 2)
    in_rounds, at_once, untrained = (Site(work, model, [1], 2) for _ in range(3))
    in_rounds.train(3)
    in_rounds.train(4)
    at_once.train(7)
    assert torch.equal(in_rounds.vector, at_once.vector)
    assert not torch.equal(at_once.vector, untrained.vector)


def test_each_of_seven_sites_draws_only_its_own_rows():
    work, _ = prepare("table", Path(), 2, 7)
    assert [len(part) for part in work.parts] == [4000, 600, 200, 100, 50, 400, 150]
    for site, part in enumerate(work.parts):
        assert torch.equal(batches(work, site, 2).unique(), part)
    with pytest.raises(ConfigError, match="no rows for 10 sites"):
        prepare("table", Path(), 2, 10)


def test_alone_and_pooled_use_only_the_honest_sites():
    work = replace(prepare("table", Path(), 2)[0], steps=10)
    honest = replace(work, parts=work.parts[:4])
    assert alone(work, 2, 1) == pooled(work, 2, 1)
    assert alone(work, 2, 4) == alone(honest, 2) != alone(work, 2)
    assert pooled(work, 2, 4) == pooled(honest, 2) != pooled(work, 2)
