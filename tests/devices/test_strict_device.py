"""The imitated GPUs refuse and count what their description says."""

import subprocess
import sys

import pytest
import torch

from tests.devices import strict_device

every_kind = pytest.mark.kinds("cuda", "xpu", "mps")


def raced(counters):
    """Returns the reasons of the races so far, and forgets them."""
    reasons = [place.partition(": ")[2] for place in strict_device.places["race"]]
    assert bool(reasons) == bool(counters.races)
    strict_device.reset()
    return " and ".join(reasons)


@every_kind
def test_reading_a_number_is_one_wait(gpu, counters):
    total = torch.ones(3, device=gpu).sum()
    assert counters.syncs == 0
    assert total.item() == 3
    assert counters.syncs == 1


@every_kind
def test_tensors_of_different_devices_do_not_mix(gpu, second_gpu):
    here = torch.ones(3, device=gpu)
    for other in ("cpu", second_gpu):
        with pytest.raises(RuntimeError, match="device"):
            here + torch.ones(3, device=other)
    with pytest.raises(TypeError, match="numpy"):
        here.numpy()


@pytest.mark.parametrize("ordered", [True, False])
def test_second_stream_must_wait_for_the_first(gpu, counters, ordered):
    values, side = torch.ones(3, device=gpu), torch.Stream(gpu)
    if ordered:
        side.wait_stream(torch.accelerator.current_stream())
    with side:
        values.sum()
    assert raced(counters) == ("" if ordered else "two streams use one tensor")


def test_download_arrives_only_when_the_host_waits_for_its_own_gpu(gpu, second_gpu):
    arrived = torch.ones(3, device=gpu).to("cpu", non_blocking=True)
    torch.accelerator.synchronize(second_gpu)
    assert arrived.tolist() != [1, 1, 1]
    torch.accelerator.synchronize(gpu)
    assert arrived.tolist() == [1, 1, 1]


def test_event_that_is_polled_is_unfinished_at_first(gpu, counters):
    arrived = torch.ones(3, device=gpu).to("cpu", non_blocking=True)
    event = torch.accelerator.current_stream().record_event()
    assert [event.query() for _ in range(3)] == [False, True, True]
    assert (arrived.tolist(), counters.syncs) == ([1, 1, 1], 0)


@pytest.mark.parametrize("then", ["waits and writes", "frees", "writes", "writes and frees"])
def test_pinned_memory_must_not_change_during_its_upload(gpu, counters, then):
    pinned = torch.ones(4).pin_memory()
    pinned[2:].to(gpu, non_blocking=True)
    if "waits" in then:
        torch.accelerator.synchronize()
    if "writes" in then:
        pinned.numpy()[3] = 2
    if "frees" in then:
        del pinned
    torch.accelerator.synchronize()
    assert ("during its upload" in raced(counters)) == then.startswith("writes")


def test_one_stream_may_use_pinned_memory_in_both_directions_without_a_wait(gpu):
    pinned = torch.ones(3).pin_memory()
    pinned.copy_(pinned.to(gpu, non_blocking=True) * 2, non_blocking=True)
    assert pinned.to(gpu, non_blocking=True).tolist() == [2, 2, 2]


@pytest.mark.parametrize("remedy", ["record_stream", "wait_stream", None])
def test_memory_must_not_be_freed_while_another_stream_uses_it(gpu, counters, remedy):
    values, own, side = torch.ones(3, device=gpu), torch.accelerator.current_stream(), torch.Stream(gpu)
    side.wait_stream(own)
    with side:
        values.sum()
    if remedy == "record_stream":
        values.record_stream(side)
    if remedy == "wait_stream":
        own.wait_stream(side)
    del values
    torch.zeros(3, device=gpu)
    assert ("freed memory" in raced(counters)) == (remedy is None)


def test_peak_memory_can_start_anew(gpu):
    held = torch.accelerator.memory_allocated()
    torch.ones(1000, device=gpu)
    assert torch.accelerator.max_memory_allocated() == held + 4000
    torch.cuda.reset_peak_memory_stats()
    assert torch.cuda.max_memory_allocated() == held


def test_generators_can_be_saved_and_restored(second_gpu):
    states, drawn = torch.cuda.random.get_rng_state_all(), torch.rand(3, device=second_gpu)
    torch.cuda.random.set_rng_state_all(states)
    assert torch.equal(torch.rand(3, device=second_gpu), drawn)


@pytest.mark.kinds("mps")
def test_mps_has_no_float64_no_pinned_memory_and_no_wait_for_a_stream(gpu):
    with pytest.raises(TypeError, match="float64"):
        torch.ones(1, device=gpu).double()
    with pytest.raises(RuntimeError, match="pinned"):
        torch.ones(1).pin_memory()
    with pytest.raises(RuntimeError, match="stream"):
        torch.accelerator.current_stream().synchronize()
    arrived = torch.ones(3, device=gpu).to("cpu", non_blocking=True)
    assert arrived.tolist() != [1, 1, 1]
    torch.accelerator.current_stream().record_event().synchronize()
    assert arrived.tolist() == [1, 1, 1]


@pytest.mark.parametrize("start", ["warm", "seeded"], ids=["warm", "cold"])
def test_child_processes_can_have_gpus(start, gpu, children_have_gpus, request):
    request.getfixturevalue(start)
    code = "import torch; print(torch.ones(1, device=torch.accelerator.current_accelerator()).device)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == str(gpu)


@every_kind
def test_convolution_has_the_gradient_of_the_cpu(gpu):
    def gradient(device):
        own = kernel.to(device).requires_grad_()
        return torch.autograd.grad(torch.conv2d(images.to(device), own).square().sum(), own)[0].cpu()

    kernel, images = torch.randn(3, 2, 3, 3), torch.randn(2, 2, 5, 5)
    torch.testing.assert_close(gradient(gpu), gradient("cpu"))
