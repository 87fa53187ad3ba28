"""Copies between the host and a GPU: the values, the waits, and the order of the streams."""

import random

import pytest
import torch

from p2pnode.errors import NonFinite
from p2pnode.training import host_copies
from p2pnode.training.host_copies import BatchUploads, on_host
from p2pnode.training.overlap import Progress
from p2pnode.training.parameters import transfers
from p2pnode.training.parameters.transfers import Transfers
from tests.devices import strict_device
from tests.loops import results, started

everywhere = pytest.mark.kinds("cuda", "xpu", "mps")


@pytest.fixture
def small_parts(monkeypatch):
    monkeypatch.setattr(transfers, "CHUNK", 16)
    for module in (transfers, host_copies):
        monkeypatch.setattr(module, "JOINED_BYTES", 100)
        monkeypatch.setattr(module, "PARCEL_BYTES", 300)


def random_tensors(dice, devices, dtypes):
    """Small whole numbers, which every dtype holds exactly, in tensors of any shape and layout."""
    for _ in range(dice.randint(1, 12)):
        shape = [dice.choice([0, 1, 1, 2, 3, 3, 5, 5]) for _ in range(dice.randint(0, 4))]
        tensor = torch.randint(50, shape).to(dice.choice(devices), dice.choice(dtypes))
        yield tensor.permute(dice.sample(range(len(shape)), len(shape)))


def flat(tensors):
    return torch.cat([each.cpu().float().flatten() for each in tensors])


@everywhere
@pytest.mark.usefixtures("small_parts")
def test_tensors_of_any_devices_dtypes_and_layouts_are_written_and_read_in_order(gpu, second_gpu):
    way = Transfers()
    for seed in range(100):
        live = list(random_tensors(random.Random(seed), [gpu, gpu, second_gpu, "cpu"], [torch.float32, torch.bfloat16]))
        way.write(base := torch.randint(50, flat(live).shape).float(), live)
        assert torch.equal(flat(live), base), seed
        for each in live:
            each *= 2
        way.follow(live)
        way.read(live, now := torch.empty_like(base))
        way.add_difference(live, base, into := torch.ones_like(base), 0)
        assert (now.tolist(), into.tolist()) == ((2 * base).tolist(), (base + 1).tolist()), seed


@everywhere
@pytest.mark.usefixtures("small_parts")
def test_copies_on_the_host_have_the_values_dtypes_and_shapes(gpu, second_gpu):
    for seed in range(100):
        dtypes = [torch.float32, torch.bfloat16, torch.int64, torch.bool, torch.complex64]
        given = list(random_tensors(random.Random(seed), [gpu, gpu, second_gpu, "cpu"], dtypes))
        expected, copies = [each.to("cpu", copy=True) for each in given], on_host(given)
        for each in given:
            each.zero_()
        torch.testing.assert_close(copies, expected, rtol=0, atol=0)
        assert not any(each.is_pinned() for each in copies)


@everywhere
@pytest.mark.parametrize("value", [torch.nan, torch.inf])
@pytest.mark.usefixtures("small_parts")
def test_update_is_unchanged_if_the_last_number_is_not_finite(gpu, value):
    live, way = [torch.full((200,), 3e38, device=gpu)], Transfers()
    way.follow(live)
    way.add_difference(live, torch.zeros(200), into := torch.zeros(200), 0)  # only their sum overflows
    live[0][-1] = value
    way.follow(live)
    with pytest.raises(NonFinite):
        way.add_difference(live, torch.zeros(200), into, 0)
    assert torch.equal(into, torch.full((200,), 3e38))


@everywhere
def test_waits_do_not_grow_with_the_number_of_tensors(gpu, counters):
    def waits(count):
        live, way = [torch.zeros(8, device=gpu) for _ in range(count)], Transfers()
        strict_device.reset()
        way.write(base := torch.ones(8 * count), live)
        way.add_difference(live, base, torch.zeros_like(base), 0)
        on_host(live)
        return counters.syncs

    assert waits(500) == waits(2) <= 5


def test_marked_weights_are_read_in_any_thread_while_training_goes_on_and_only_their_gpu_is_used(second_gpu, counters):
    progress, update, first = Progress(), torch.zeros(64), counters.held[0]
    with torch.Stream(second_gpu):
        live = [torch.ones(64, device=second_gpu)]
        progress.mark(live, 0)
        live[0] += 2
        results([started(progress.add_update, torch.zeros(64), update, 0)])
        progress.set_aside(live)
        Transfers().write(torch.full((64,), 10.0), live)
        progress.put_back(live, 1)
        assert (set(update.tolist()), set(live[0].tolist())) == ({1}, {12})
    assert (counters.peak[0], torch.accelerator.current_device_index()) == (first, 0)


def test_batch_is_uploaded_once_without_a_wait_and_its_source_may_be_reused(gpu, counters):
    source = torch.ones(4).pin_memory()
    features, labels = BatchUploads(gpu).moved(({"x": source}, {"x": source}))
    source.zero_()
    assert (counters.syncs, counters.to_device) == (0, source.nbytes)
    assert features["x"].tolist() == labels["x"].tolist() == [1] * 4


def test_host_waits_only_when_many_bytes_of_batches_are_on_their_way(gpu, counters, monkeypatch):
    monkeypatch.setattr(host_copies, "AHEAD_BYTES", 10 * 400 - 1)
    uploads = BatchUploads(gpu)
    total = sum(uploads.moved(torch.ones(100)).sum() for _ in range(51))
    assert (counters.syncs, total.item()) == (4, 5100)
