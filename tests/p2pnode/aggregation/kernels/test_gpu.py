"""The Triton kernels: on a CUDA device if there is one, else in Triton's interpreter if it is installed.

The interpreter rounds float32 to bfloat16 towards zero, unlike a device.
"""

import sys
from importlib.util import find_spec
from itertools import pairwise
from subprocess import CalledProcessError
from unittest.mock import Mock

import pytest
import torch

from p2pnode.aggregation.kernels import dispatch, gpu
from p2pnode.aggregation.rules import coordinate

EPS = torch.finfo(torch.float32).eps
TINY = 1e-45
MAX = torch.finfo(torch.float32).max
SIZES = [*range(1, 11), 26, dispatch.GPU_ROWS_MAX]
COLUMNS = 11
"""Columns of each kind of input. All kinds together fit into one block, and the interpreter's time is per block."""

# The interpreter uses NumPy, which warns about infinite distances. They are correct, since no two are ever compared.
pytestmark = pytest.mark.filterwarnings("ignore:overflow encountered:RuntimeWarning")


@pytest.fixture(scope="module")
def device():
    if find_spec("triton") is None:  # Triton reads TRITON_INTERPRET when it is imported.
        pytest.skip("Triton is not installed")
    if torch.cuda.is_available():
        yield "cuda"
        return
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TRITON_INTERPRET", "1")
        yield "cpu"


@pytest.fixture
def random():
    return torch.Generator().manual_seed(0)


def integers(n, random):
    """Small integers: many ties, and no rounding before the mean."""
    return torch.randint(-4, 5, (n, COLUMNS), generator=random).float()


def inputs(n, random):
    """(n, d): integers, normal numbers, and columns that break careless arithmetic."""

    def chosen(*values):
        return torch.tensor(values)[torch.randint(len(values), (n, COLUMNS), generator=random)]

    normal = torch.randn(n, COLUMNS, generator=random)
    magnitudes = torch.logspace(-44, 37, n)[torch.randperm(n, generator=random)][:, None]
    neighbours = [(x, torch.tensor(x).nextafter(torch.tensor(MAX)).item()) for x in (1.0, -0.3, 1e-39, TINY, 3e38)]
    kinds = [
        integers(n, random),
        normal,
        normal * magnitudes,
        *(chosen(*pair) for pair in neighbours),
        chosen(MAX, -MAX),
        chosen(3e38, 3.1e38, 3.2e38),
        chosen(3e38, -3e38, 3.1e38, 1.0, 0.0, -0.0),
        chosen(0.0, -0.0, TINY, -TINY, 3 * TINY, 1e-39, -1e-38),
    ]
    return torch.cat(kinds, dim=1)


def rounding(ordered):
    """The largest error of a running mean of these float64 rows."""
    return len(ordered) * (EPS * ordered.abs().amax(0) + TINY)


def assert_mean_of_ranks(out, vectors, first, stop):
    kept = vectors.double().sort(dim=0).values[first:stop]
    assert ((out.double() - kept.mean(0)).abs() <= rounding(kept)).all()
    assert (out >= kept[0]).all()
    assert (out <= kept[-1]).all()


def assert_mean_around(out, vectors, first, stop, keep):
    """`out` is the mean of the `keep` neighbours nearest to the centre, up to rounding."""
    ordered = vectors.double().sort(dim=0).values
    centre = ordered[first:stop].mean(0)
    windows = ordered.unfold(0, keep, 1)
    radius = (windows - centre[:, None]).abs().amax(-1)
    nearest = radius <= radius.amin(0) + rounding(ordered) + 128 * TINY
    right = (windows.mean(-1) - out.double()).abs() <= rounding(ordered)
    within = (windows[..., 0] <= out) & (out <= windows[..., -1])
    assert (nearest & right & within).any(0).all()


def around_integers(vectors, first, stop, keep):
    """The exact mean around the centre of integers, where ties go to the lower value."""
    count, out = stop - first, []
    for column in vectors.long().sort(dim=0).values.T.tolist():
        total = sum(column[first:stop])
        start = 0
        while start + keep < len(column) and total - count * column[start] > count * column[start + keep] - total:
            start += 1
        out.append(sum(column[start : start + keep]) / keep)
    return torch.tensor(out)


def cuts(n):
    """Values of f to test: none, one, about n/4, and the most."""
    return sorted({0, min(1, (n - 1) // 2), n // 4 if n > 3 else 0, (n - 1) // 2}) if n < 64 else [n // 5]


def around(n):
    """(first, stop, keep) of each rule around a centre."""
    median = (n - 1) // 2, n // 2 + 1
    bounds = {(*centre, n - f) for f in cuts(n) for centre in ((f, n - f), median)}
    # Bulyan's second phase keeps less than half.
    return bounds if n >= 64 else bounds | {(*median, 1), (*median, (n + 2) // 3)}


def test_kernels_are_available_only_if_triton_is_installed(monkeypatch):
    monkeypatch.setitem(sys.modules, "triton", None)
    assert not gpu.available()


class OnGpu(torch.Tensor):
    """Claims to be on a GPU."""

    device = torch.device("cuda:0")


@pytest.fixture
def launch(monkeypatch):
    """Stands in for Triton and its GPU."""
    zeros, launch = torch.zeros, Mock()
    monkeypatch.setattr(gpu, "available", lambda: True)
    monkeypatch.setattr(gpu, "_launch", launch)
    monkeypatch.setattr(torch, "zeros", lambda *shape, device, **options: zeros(*shape, **options))
    gpu.runs_on.cache_clear()
    yield launch
    gpu.runs_on.cache_clear()


def test_vectors_on_a_gpu_get_triton_after_one_trial(launch):
    vectors = torch.ones(3, 2).as_subclass(OnGpu)
    assert [dispatch.kernels(vectors) for _ in range(2)] == [gpu, gpu]
    assert launch.call_count == 1


@pytest.mark.parametrize("failure", [RuntimeError("no C compiler"), CalledProcessError(1, "gcc"), OSError("read-only")])
def test_rules_use_torch_and_warn_once_if_triton_cannot_compile(launch, failure):
    launch.side_effect = failure
    vectors = torch.tensor([[1.0, 9.0], [2.0, 5.0], [7.0, 4.0]]).as_subclass(OnGpu)
    with pytest.warns(RuntimeWarning, match="Triton cannot run on cuda:0.*Remedy: install a C compiler") as warned:
        medians = [coordinate._mean_of_ranks(vectors, 1, 2).tolist() for _ in range(2)]
    assert medians == [[2.0, 5.0]] * 2
    assert len(warned) == 1


def test_trial_succeeds_where_the_kernels_run(device):
    assert gpu.runs_on.__wrapped__(torch.device(device))


@pytest.mark.parametrize("n", SIZES)
def test_rules_agree_with_sorting_in_float64(device, random, n):
    vectors = inputs(n, random)
    bounds = {(f, n - f) for f in cuts(n)} | {((n - 1) // 2, n // 2 + 1)}
    for first, stop in bounds | ({(0, 1), (n - 1, n)} if n < 64 else set()):
        out = gpu.mean_of_ranks(vectors.to(device), first, stop)
        assert out.isfinite().all()
        assert_mean_of_ranks(out.cpu(), vectors, first, stop)
    for first, stop, keep in around(n):
        out = gpu.mean_around_ranks(vectors.to(device), first, stop, keep).cpu()
        assert out.isfinite().all()
        assert_mean_around(out, vectors, first, stop, keep)
        exact = around_integers(vectors[:, :COLUMNS], first, stop, keep)
        assert torch.allclose(out[:COLUMNS], exact, rtol=0, atol=n * 4 * EPS), (first, stop, keep)


def test_ties_go_to_the_lower_value(device):
    vectors = torch.tensor([[-1.0, 0.0, 1.0], [4.0, 5.0, 6.0], [0.0, 3.0, 6.0]]).T.contiguous().to(device)
    assert gpu.mean_around_ranks(vectors, 1, 2, 2).tolist() == [-0.5, 4.5, 1.5]
    # The mean of the inner seven is 3 by division, but not by multiplication with 1/7.
    sevenths = torch.tensor([[0.0, 1.0, 2.0, 2.0, 3.0, 4.0, 4.0, 5.0, 6.0]]).T.to(device)
    assert gpu.mean_around_ranks(sevenths, 1, 8, 8).item() == 21 / 8


@pytest.mark.parametrize("value", [0.0, 1 / 3, -TINY, 3 * TINY, 1e-39, MAX, -MAX])
def test_equal_vectors_give_that_vector_exactly(device, value):
    vectors = torch.full((9, 2), value, device=device)
    for out in (
        gpu.mean_of_ranks(vectors, 0, 9),
        gpu.mean_of_ranks(vectors, 2, 7),
        gpu.mean_around_ranks(vectors, 4, 5, 7),
        gpu.mean_around_ranks(vectors, 2, 7, 7),
    ):
        assert torch.equal(out, vectors[0])


@pytest.mark.parametrize("n", [7, 10])
def test_order_of_the_rows_does_not_matter(device, random, n):
    vectors, order = inputs(n, random), torch.randperm(n, generator=random)
    one, other = vectors.to(device), vectors[order].to(device)
    for settings in around(n):
        assert torch.equal(gpu.mean_around_ranks(one, *settings), gpu.mean_around_ranks(other, *settings))
    assert torch.equal(gpu.mean_of_ranks(one, 2, 3), gpu.mean_of_ranks(other, 2, 3))
    # Means of several ranks add them in no fixed order.
    assert_mean_of_ranks(gpu.mean_of_ranks(other, 2, n - 2).cpu(), vectors, 2, n - 2)


@pytest.mark.parametrize("n", [3, 10])
def test_bfloat16_is_averaged_in_float32(device, random, n):
    vectors = torch.cat([inputs(n, random)[:, : 2 * COLUMNS], 3e38 * (2 * integers(n, random).sign() - 1)], dim=1)
    vectors = vectors.clamp(-3e38, 3e38).bfloat16()
    there, f = vectors.to(device), n // 4
    digit = 2.0**-8 if device == "cuda" else 2.0**-7
    ordered = vectors.double().sort(dim=0).values
    out, mean = gpu.mean_of_ranks(there, f, n - f), ordered[f : n - f].mean(0)
    assert out.dtype == torch.bfloat16
    assert ((out.cpu().double() - mean).abs() <= digit * mean.abs() + n * EPS * ordered.abs().amax(0)).all()
    for settings in around(n):
        precise = gpu.mean_around_ranks(there.float(), *settings).double().cpu()
        out = gpu.mean_around_ranks(there, *settings).double().cpu()
        assert ((out - precise).abs() <= digit * precise.abs()).all(), settings
    ones = torch.ones(33, 2, dtype=torch.bfloat16, device=device)
    ones[0] = 0
    assert gpu.mean_of_ranks(ones, 0, 33)[0].item() == pytest.approx(32 / 33, rel=digit)


def test_vectors_may_have_any_strides(device, random):
    wide = torch.randn(20, 320, generator=random).to(device)
    tall = torch.randn(100, 10, generator=random).to(device)
    for view in (wide[::2, 16:272], wide[1::2, 3:204], wide[::2, 5:300:2], tall.T, wide[:1, :48].expand(10, 48)):
        for rule in (lambda each: gpu.mean_of_ranks(each, 2, 8), lambda each: gpu.mean_around_ranks(each, 4, 6, 8)):
            out = rule(view)
            assert out.is_contiguous()
            assert torch.equal(out, rule(view.contiguous()))
            assert torch.equal(out[-1:], rule(view[:, -1:].contiguous()))


@pytest.mark.parametrize("n", [3, 10])
def test_any_number_of_coordinates_is_computed_and_no_other_memory_is_read(device, random, n):
    """Less than a block, whole blocks, or a remainder, with wide or single loads."""
    vectors = torch.randn(n, 1025, generator=random).to(device)
    everything = gpu.mean_around_ranks(vectors, 1, 2, n - 1)
    lengths = (1, 16, 127, 128, 129, 512, 528, 1024)
    for d in lengths:
        guarded = torch.cat([vectors[:, :d], vectors.new_full((n, 16), torch.nan)], dim=1)
        assert torch.equal(gpu.mean_around_ranks(guarded[:, :d], 1, 2, n - 1), everything[:d])
    for start, end in pairwise(lengths):
        assert torch.equal(gpu.mean_around_ranks(vectors[:, start:end], 1, 2, n - 1), everything[start:end])


def test_loads_are_wide_only_if_alignment_and_registers_allow():
    def per_thread(n, d, dtype=torch.float32):
        return gpu._coordinates_per_thread(torch.empty(n, d, dtype=dtype))

    assert [per_thread(n, 160) for n in (1, 8, 9, 16, 17, 128)] == [4, 4, 2, 2, 1, 1]
    assert [per_thread(n, 160, torch.bfloat16) for n in (1, 4, 5, 128)] == [8, 8, 4, 1]
    for width, columns in (
        (161, slice(None)),
        (176, slice(161)),
        (320, slice(1, 161)),
        (328, slice(160)),
        (320, slice(None, None, 2)),
    ):
        assert gpu._coordinates_per_thread(torch.empty(4, width)[:, columns]) == 1


def need_memory(device, least):
    if device == "cuda" and torch.cuda.mem_get_info()[0] < least:
        pytest.skip(f"needs {least >> 30} GiB of free GPU memory")


def test_rows_may_lie_more_than_2_to_the_31_numbers_apart(device):
    """On a CPU, only the memory that is touched gets allocated."""
    need_memory(device, 5 * 2**30)
    vectors = torch.empty(2**31 + 8, dtype=torch.bfloat16, device=device).as_strided((3, 5), (2**30, 1))
    vectors.copy_(torch.tensor([[1.0], [2.0], [6.0]]).expand(3, 5))
    assert gpu.mean_of_ranks(vectors, 0, 3).tolist() == [3.0] * 5
    assert gpu.mean_around_ranks(vectors, 1, 2, 2).tolist() == [1.5] * 5


@pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")
@pytest.mark.parametrize("rule", [lambda v: gpu.mean_of_ranks(v, 0, 2), lambda v: gpu.mean_around_ranks(v, 0, 2, 2)])
def test_vectors_may_have_more_than_2_to_the_31_elements(device, rule):
    need_memory(device, 14 * 2**30)
    vectors = torch.ones(2, 2**31 + 5, dtype=torch.bfloat16, device=device)
    vectors[:, -3:] = torch.tensor([[2.0], [4.0]])
    out = rule(vectors)
    assert out[-5:].tolist() == [1.0, 1.0, 3.0, 3.0, 3.0]
    assert out[:: 2**20].eq(1).all()
