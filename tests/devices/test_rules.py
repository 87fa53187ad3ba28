"""The rotated trimmed mean of vectors on a GPU is computed there."""

import torch

from p2pnode.aggregation import aggregate
from p2pnode.aggregation.basis import Basis


def test_rotated_trimmed_mean_stays_on_the_gpu_and_waits_no_more_often_for_many_tensors(gpu, counters):
    rows, waits = torch.randn(5, 30_030, generator=torch.Generator().manual_seed(0)), []
    for basis in (Basis((30_030,)), Basis((1001,) * 30)):
        placed, before = rows.to(gpu), counters.syncs
        found = aggregate("rotated-trimmed-mean", placed, f=1, basis=basis)
        waits.append(counters.syncs - before)
        assert found.device == gpu
        assert torch.equal(found.cpu(), aggregate("rotated-trimmed-mean", rows, f=1, basis=basis))
    assert waits[1] <= waits[0]
