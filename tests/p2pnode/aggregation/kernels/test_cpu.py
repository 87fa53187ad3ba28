"""Compiled CPU kernels against float64 NumPy, and against the torch code they replace."""

import multiprocessing
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from threading import Barrier

import numpy as np
import pytest
import torch

from p2pnode.aggregation.kernels import cpu, cpu_distance, dispatch, llvm
from p2pnode.aggregation.kernels.interface import NonFiniteInput
from p2pnode.aggregation.rules import coordinate, distance

SPECIAL = [0.0, -0.0, 1.0, -1.0, 1e-45, -1e-45, 1e-39, 3e38, -3e38, 1e4, 1e4 + 1e-3]

of_each_dtype = pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])


@pytest.fixture(autouse=True)
def _threads_share_small_inputs_too(monkeypatch):
    monkeypatch.setattr(cpu, "ALONE", 0)


@pytest.fixture
def reference(monkeypatch):
    """Call a function without compiled kernels."""

    def call(function, *arguments):
        with monkeypatch.context() as patch:
            patch.setattr(dispatch, "ROWS_MAX", 0)
            return function(*arguments)

    return call


def fuzzed(n, d, dtype=torch.float32, seed=0):
    """(n, d): about a third special numbers, a third small integers with ties, and a third of all magnitudes."""
    rng = np.random.default_rng((seed, n, d))
    numbers = rng.standard_normal((n, d)) * 10.0 ** rng.integers(-44, 38, (n, d))
    numbers = np.where(rng.random((n, d)) < 1 / 3, rng.choice(SPECIAL, (n, d)), numbers)
    numbers = np.where(rng.random((n, d)) < 1 / 3, rng.integers(-2, 3, (n, d)), numbers)
    return torch.from_numpy(numbers.astype(np.float32)).to(dtype)


def mean_in_order(rows, dtype=None):
    mean = np.add.reduce(rows, axis=0) / len(rows)
    return mean if dtype is None else torch.from_numpy(mean).float().to(dtype)


def nearest(ordered, centre, keep):
    """Per coordinate the mean of the nearest sorted values, found one by one."""
    out = []
    for column, middle in zip(ordered.T, centre, strict=True):
        low = 0
        while low + keep < len(column) and middle - column[low] > column[low + keep] - middle:
            low += 1
        out.append(mean_in_order(column[low : low + keep, None])[0])
    return np.array(out)


@pytest.mark.long
@pytest.mark.parametrize(
    ("n", "dtype"),
    [
        *product([1, 2, 3, 4, 5, 7, 8, 9, 10, 16, 26], [torch.float32, torch.bfloat16]),
        (dispatch.ROWS_MAX, torch.float32),
    ],
)
def test_rules_agree_with_numpy(n, dtype):
    vectors = fuzzed(n, 1001 if n < 100 else 21, dtype)
    ordered, f = np.sort(vectors.double().numpy(), axis=0), (n - 1) // 3
    first, stop = (n - 1) // 2, n // 2 + 1
    middle = mean_in_order(ordered[first:stop])
    assert torch.equal(cpu.mean_of_ranks(vectors, f, n - f), mean_in_order(ordered[f : n - f], dtype))
    assert torch.equal(cpu.mean(vectors), mean_in_order(vectors.double().numpy(), dtype))
    for keep in {1, (n + 1) // 2, n - f} if n < dispatch.ROWS_MAX else {n - f}:  # compiling takes seconds
        off = cpu.mean_around_ranks(vectors, first, stop, keep).double().numpy() - nearest(ordered, middle, keep)
        assert (np.abs(off) <= torch.finfo(dtype).eps * np.abs(ordered).max(0) + torch.finfo(dtype).tiny / 64).all()


@pytest.mark.long
@of_each_dtype
@pytest.mark.parametrize("n", [1, 2, 5, 10, 26])
def test_rules_return_the_bits_of_the_torch_code(reference, n, dtype):
    vectors, f = fuzzed(n, dispatch.NUMBERS_MIN // n + 5, dtype), (n - 1) // 4
    for function, *arguments in (
        (coordinate.mean, vectors),
        (coordinate.median, vectors),
        (coordinate.trimmed_mean, vectors, f),
        (coordinate.mean_around_median, vectors, n - f),
        (coordinate.mean_around_trimmed_mean, vectors, f),
    ):
        assert torch.equal(function(*arguments), reference(function, *arguments))


def sorting_rules(n, f):
    return (
        lambda *rows: cpu.mean_of_ranks(rows[0], f, n - f, *rows[1:]),
        lambda *rows: cpu.mean_of_ranks(rows[0], n // 2, n // 2 + 1, *rows[1:]),
        lambda *rows: cpu.mean_around_ranks(rows[0], n // 2, n // 2 + 1, n - f, *rows[1:]),
        lambda *rows: cpu.mean_around_ranks(rows[0], f, n - f, n - f, *rows[1:]),
    )


@pytest.mark.long
@pytest.mark.parametrize("n", [2, 9, 26])
def test_order_of_the_rows_changes_no_bit(n):
    vectors, order = fuzzed(n, 999), torch.randperm(n, generator=torch.Generator().manual_seed(n))
    for rule in sorting_rules(n, (n - 1) // 3):
        assert torch.equal(rule(vectors).view(torch.int32), rule(vectors[order]).view(torch.int32))


@pytest.mark.long
def test_width_of_the_registers_changes_no_bit(monkeypatch):
    vectors, results = fuzzed(9, 999), []
    for lanes in (8, 16):
        monkeypatch.setattr(llvm, "widest", lambda form, lanes=lanes: llvm.Format(form.bits, lanes))
        results.append(torch.stack([rule(vectors).view(torch.int32) for rule in sorting_rules(9, 2)]))
    assert torch.equal(*results)


@of_each_dtype
@pytest.mark.parametrize("d", [16, 17, 23, 24, 31, 255, 4096 + 5])
def test_every_coordinate_is_computed_and_no_other_memory_is_written(d, dtype):
    wide = fuzzed(3, d + 40, dtype)
    view, before = wide[:, 3 : 3 + d], wide.clone()
    exact = mean_in_order(np.sort(view.double().numpy(), axis=0)[1:2], dtype)
    assert torch.equal(cpu.mean_of_ranks(view, 1, 2), exact)
    assert torch.allclose(cpu_distance.squared_norms(view), (view.double() ** 2).sum(1), rtol=1e-12, atol=0)
    assert torch.equal(wide, before)


def test_contiguous_rows_of_enough_numbers_are_served_and_others_left_to_torch():
    apart, strided = fuzzed(9, 30_000)[::3], torch.randn(30_000, 5).T
    assert dispatch.serves_cpu(apart)
    assert torch.equal(coordinate.median(apart), apart.sort(dim=0).values[1])
    assert not dispatch.serves_cpu(strided)
    assert torch.equal(coordinate.median(strided), strided.sort(dim=0).values[2])
    assert dispatch.serves_cpu(torch.zeros(4, dispatch.NUMBERS_MIN // 4))
    assert not dispatch.serves_cpu(torch.zeros(4, dispatch.NUMBERS_MIN // 4 - 1))
    assert not dispatch.serves_cpu(torch.zeros(dispatch.ROWS_MAX + 1, 600))
    assert not dispatch.serves_cpu(torch.zeros(4, 20_000, dtype=torch.float64))


@pytest.mark.long
@of_each_dtype
@pytest.mark.parametrize("q", [2, 3, 5, 6, 26])
def test_distances_agree_with_numpy_at_every_magnitude(q, dtype):
    for seed, scale in enumerate((1.0, 1e-44, 1e-25, 1e-18, 1e-12, 1e12, 1e18, 1e38)):
        numbers = np.clip(np.random.default_rng(seed).standard_normal((q, 2101)) * scale, -3e38, 3e38)
        check_distances(torch.from_numpy(numbers.astype(np.float32)).to(dtype))
    check_distances(fuzzed(q, 2101, dtype))
    check_distances((1e4 * torch.randn(1, 70_000) + torch.randn(q, 70_000)).to(dtype))


def check_distances(vectors):
    wide = vectors.double()
    exact = torch.stack([((wide - row) ** 2).sum(-1) for row in wide])
    pairs = cpu_distance.pairwise_squared_distances(vectors)
    assert torch.allclose(pairs, exact, rtol=1e-5, atol=0)
    assert torch.equal(pairs, pairs.T)
    assert torch.equal(pairs == 0, exact == 0)
    assert torch.allclose(cpu_distance.squared_distances(vectors, vectors[1]), exact[1], rtol=1e-12, atol=0)
    assert torch.allclose(cpu_distance.squared_norms(vectors), (wide**2).sum(-1), rtol=1e-12, atol=0)


def test_distance_of_a_pair_does_not_depend_on_its_position():
    vectors = torch.randn(11, 150_001)
    vectors[6] = vectors[2]
    vectors[7] *= 1e30
    order = torch.randperm(11)
    pairs = distance.pairwise_squared_distances(vectors)
    assert torch.equal(pairs[2], pairs[6])
    assert torch.equal(distance.pairwise_squared_distances(vectors[order]), pairs[order][:, order])


# Weighted sums.


@pytest.mark.long
@of_each_dtype
@pytest.mark.parametrize(("m", "q"), [(1, 1), (3, 7), (7, 3), (26, 26)])
def test_weighted_sums_agree_with_numpy(m, q, dtype):
    vectors = torch.randn(q, 5003).to(dtype)
    weights = np.random.default_rng(m).random((m, q)) * (np.arange(q) <= np.arange(m)[:, None])
    exact = weights @ vectors.double().numpy()
    off = np.abs(cpu.combine_rows(vectors, weights).double().numpy() - exact)
    assert (off <= torch.finfo(dtype).eps * np.abs(exact) + 1e-12).all()


def test_weighted_means_of_equal_rows_are_that_row_exactly():
    vectors = fuzzed(1, 9001).repeat(26, 1)
    weights = np.random.default_rng(0).random((26, 26))
    assert torch.equal(coordinate.combine_rows(vectors, weights / weights.sum(axis=1, keepdims=True)), vectors)


@pytest.mark.long
@of_each_dtype
@pytest.mark.parametrize(("m", "q"), [(1, 3), (5, 9), (9, 9), (26, 26)])
def test_rules_sum_on_the_fly_with_the_same_bits(m, q, dtype):
    vectors = fuzzed(q, 8003, dtype)
    shares = np.random.default_rng(m).random((m, q)) + 0.1
    weights = shares / shares.sum(axis=1, keepdims=True)
    sums = cpu.combine_rows(vectors, weights)
    for rule in sorting_rules(m, (m - 1) // 3):
        assert torch.equal(rule(vectors, weights), rule(sums))


def test_rows_of_weight_0_are_not_read_if_each_sum_is_one_row():
    vectors, weights = fuzzed(6, 9001), np.eye(6)[[4, 0, 2]]
    vectors[5] = torch.inf
    expected = vectors[[4, 0, 2]].sort(dim=0).values[1]
    assert torch.equal(cpu.mean_of_ranks(vectors, 1, 2, weights), expected)


@pytest.mark.parametrize(("row", "place"), [(0, 5), (3, 20_002)])
def test_weighted_sums_that_are_not_finite_are_detected(row, place):
    vectors = torch.ones(4, 20_003)
    vectors[row, place] = torch.nan
    with pytest.raises(NonFiniteInput):
        cpu.mean_of_ranks(vectors, 1, 3, np.full((4, 4), 1 / 4))


# Threads and processes.


def everything(vectors):
    n = len(vectors)
    return [
        cpu.mean_of_ranks(vectors, 1, n - 1),
        cpu.mean_around_ranks(vectors, 1, n - 1, n - 1),
        cpu.combine_rows(vectors, np.random.default_rng(0).random((5, n))),
        cpu_distance.pairwise_squared_distances(vectors),
        cpu_distance.squared_norms(vectors),
    ]


def test_number_of_threads_changes_no_bit():
    vectors = torch.randn(6, 200_003, generator=torch.Generator().manual_seed(1))
    before, found = torch.get_num_threads(), []
    for threads in (1, 2, 3):
        torch.set_num_threads(threads)
        found.append(everything(vectors))
    torch.set_num_threads(before)
    assert all(all(map(torch.equal, found[0], others)) for others in found[1:])


def test_concurrent_callers_do_not_interfere():
    vectors = [torch.randn(6, 150_000) for _ in range(2)]
    expected, start = [everything(each) for each in vectors], Barrier(2)

    def call(each):
        start.wait()
        return [everything(each) for _ in range(5)]

    with ThreadPoolExecutor(2) as pool:
        for results, wanted in zip(pool.map(call, vectors), expected, strict=True):
            assert all(all(map(torch.equal, result, wanted)) for result in results)


def test_forked_child_computes_after_its_parent_has():
    vectors = torch.randn(6, 150_000)
    expected = everything(vectors)
    parent, child = multiprocessing.Pipe()

    def compare():
        # With NumPy: torch's own threads do not survive a fork.
        child.send([np.array_equal(found, wanted) for found, wanted in zip(everything(vectors), expected, strict=True)])

    process = multiprocessing.get_context("fork").Process(target=compare)
    process.start()
    assert parent.poll(60)
    assert all(parent.recv())
    process.join()
    assert process.exitcode == 0
