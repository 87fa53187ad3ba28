"""Copies between devices and the vector. `tests/devices/test_transfers.py` has those on imitated GPUs."""

import threading

import numpy as np
import pytest
import torch

from p2pnode.aggregation.kernels import openmp
from p2pnode.arrays import scratch
from p2pnode.errors import NonFinite
from p2pnode.training.overlap import Progress
from p2pnode.training.parameters import transfers
from p2pnode.training.parameters.transfers import Transfers
from tests.loops import results, started

needs_gpu = pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(transfers, "CHUNK", 16)


def tensors(device="cpu"):
    convolution = torch.zeros(3, 2, 2, 2, device=device).to(memory_format=torch.channels_last)
    return [convolution, torch.zeros(5, 4, dtype=torch.bfloat16, device=device), torch.zeros((), device=device)]


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=needs_gpu)])
def test_any_layout_and_dtype_is_written_and_read_in_the_vectors_order(device):
    live, way, base = tensors(device), Transfers(), torch.arange(45.0)
    way.write(base, live)
    assert torch.equal(torch.cat([each.cpu().float().flatten() for each in live]), base)
    for each in live:
        each *= 2
    way.follow(live)
    way.add_difference(live, base, into := torch.ones(45), 0)
    assert torch.equal(into, base + 1)
    live[-1].fill_(torch.inf)
    way.follow(live)
    with pytest.raises(NonFinite):
        way.add_difference(live, base, into, 0)
    assert torch.equal(into, base + 1)


@needs_gpu
def test_update_has_the_marked_weights_while_the_gpu_trains_on():
    live, progress, update = [torch.zeros(64, device="cuda")], Progress(), torch.zeros(64)
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        torch.cuda._sleep(10**8)
        live[0] += 1
        progress.mark(live, 0)
        torch.cuda._sleep(10**9)
        live[0] += 2
        results([started(progress.add_update, torch.zeros(64), update, 0)])
        progress.set_aside(live)
        Transfers().write(torch.full((64,), 10.0), live)
        progress.put_back(live, 1)
        assert (update.unique().tolist(), live[0].unique().tolist()) == ([1], [12])


def uploaders(monkeypatch, together):
    """The threads that upload. At its first chunk, each waits until there are so many."""
    seen, barrier, upload = set(), threading.Barrier(together), transfers.Lane.upload

    def noting(*arguments):
        if threading.get_ident() not in seen:
            seen.add(threading.get_ident())
            barrier.wait(20)
        upload(*arguments)

    monkeypatch.setattr(transfers.Lane, "upload", noting)
    return seen


@pytest.mark.skipif(not openmp.available(), reason="torch has no OpenMP")
def test_granted_threads_share_the_chunks_also_in_inference_mode(grant, monkeypatch):
    grant(3)
    seen = uploaders(monkeypatch, 3)
    with torch.inference_mode():
        live, way = [*tensors(), torch.zeros(100, 10)], Transfers()
        way.write(base := torch.arange(1045.0), live)
        for each in live:
            each *= 2
        way.add_difference(live, base, into := torch.ones(1045), 0)
        assert (len(seen), into.tolist()) == (3, (base + 1).tolist())
        live[-1][50, 5] = torch.nan
        with pytest.raises(NonFinite):
            way.add_difference(live, base, into, 0)
        assert torch.equal(into, base + 1)


def test_tensors_that_share_memory_are_written_in_their_order(grant, monkeypatch):
    grant(3)
    monkeypatch.setattr(transfers.threads, "share", None)
    memory = torch.zeros(199)
    Transfers().write(torch.arange(200.0), [memory[99:], memory[:100]])
    assert memory[99] == 199


def test_vectors_in_files_are_released(released, tmp_path, monkeypatch):
    monkeypatch.setattr(transfers, "CHUNK", 2**18)
    base, into = (scratch.empty(2**23, tmp_path).view(np.float32) for _ in range(2))
    Transfers().add_difference([torch.ones(2**21)], torch.from_numpy(base), torch.from_numpy(into), 0)
    assert released(base, into) == [1, 1]
