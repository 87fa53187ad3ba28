"""Copies between devices and the vector. Without a GPU, imitated streams check the order of the calls."""

import threading
from contextlib import contextmanager

import numpy as np
import pytest
import torch

from p2pnode.aggregation.kernels import openmp
from p2pnode.arrays import scratch
from p2pnode.errors import NonFinite
from p2pnode.training.overlap import Progress
from p2pnode.training.parameters import transfers
from p2pnode.training.parameters.transfers import CudaLane, Transfers
from tests.loops import results, started

needs_gpu = pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(transfers, "CHUNK", 16)


@pytest.fixture
def gpus(monkeypatch):
    """Imitates each thread's `current` GPU, at first 0, and notes those that CUDA has `occupied`. The CPU is GPU 1."""

    class Gpus(threading.local):
        current = 0

    Gpus.occupied = set()  # of all threads

    @contextmanager
    def guard(_device):
        former, state.current = state.current, 1
        state.occupied.add(1)
        yield
        state.current = former

    monkeypatch.setattr(torch.cuda, "device", guard)
    return (state := Gpus())


@pytest.fixture
def calls(monkeypatch, gpus):
    """Gives the CPU a `CudaLane`, and lists what that asks of CUDA."""
    made, empty = [], torch.empty

    class Stream:
        def __init__(self, _device=None, name="own"):
            self.name = name

        def wait_stream(self, other):
            made.append(f"{self.name} follows {other.name}")

        def synchronize(self):
            made.append(f"host follows {self.name}")

    @contextmanager
    def on(stream):
        made.append(f"on {stream.name}")
        former, gpus.current = gpus.current, 1
        yield
        gpus.current = former  # torch sets the former stream again, and with it that stream's GPU
        gpus.occupied.add(former)

    def pinning(*size, pin_memory=False, **options):
        made.extend([f"pins {size[0]}"] * pin_memory)
        gpus.occupied.update([gpus.current] * pin_memory)
        return empty(*size, **options)

    monkeypatch.setattr(torch.cuda, "Stream", Stream)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda _: Stream(name="training"))
    monkeypatch.setattr(torch.cuda, "stream", on)
    monkeypatch.setattr(torch, "empty", pinning)
    monkeypatch.setattr(transfers, "lane_to", CudaLane)
    return made


def tensors(device="cpu"):
    convolution = torch.zeros(3, 2, 2, 2, device=device).to(memory_format=torch.channels_last)
    return [convolution, torch.zeros(5, 4, dtype=torch.bfloat16, device=device), torch.zeros((), device=device)]


@pytest.mark.parametrize("device", ["cpu", "imitated", pytest.param("cuda", marks=needs_gpu)])
def test_any_layout_and_dtype_is_written_and_read_in_the_vectors_order(device, request):
    if device == "imitated":
        request.getfixturevalue("calls")
    live, way, base = tensors(device.replace("imitated", "cpu")), Transfers(), torch.arange(45.0)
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


def test_training_follows_an_upload_that_reuses_one_pinned_chunk(calls):
    Transfers().write(torch.ones(32), [torch.zeros(32)])
    chunk = ["on own", "host follows own"]
    assert calls == ["own follows training", *chunk, "pins 16", *chunk, "training follows own"]


def test_download_follows_the_mark_and_never_makes_training_wait(calls):
    progress = Progress()
    progress.mark([torch.ones(32)], 0)
    assert calls == ["own follows training"]
    progress.add_update(torch.zeros(32), torch.zeros(32), 0)
    assert set(calls[1:]) == {"on own", "host follows own", "pins 16"}
    assert calls[-1] == "host follows own"


def test_copies_occupy_only_the_gpu_of_the_weights_in_any_thread(calls, gpus):
    Transfers().write(torch.ones(32), live := [torch.zeros(32)])
    (progress := Progress()).mark(live, 0)
    results([started(progress.add_update, torch.zeros(32), torch.zeros(32), 0)])
    assert (gpus.occupied, gpus.current) == ({1}, 0)


@needs_gpu
def test_update_has_the_marked_weights_while_the_gpu_trains_on():
    live, progress, update = [torch.zeros(64, device="cuda")], Progress(), torch.zeros(64)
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
