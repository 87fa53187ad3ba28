"""The rotated trimmed mean against SciPy, both in the reference and in the compiled kernel."""

from collections import Counter
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from p2pnode.aggregation import aggregate, aggregate_with_info
from p2pnode.aggregation.basis import Basis
from p2pnode.aggregation.guide import Guide
from p2pnode.aggregation.kernels import cpu_rotated, llvm
from p2pnode.aggregation.registry import ROTATED
from p2pnode.aggregation.rules import rotated
from p2pnode.arrays.vectors import from_wire, to_wire
from p2pnode.config.recipe import WIRES
from p2pnode.errors import NonFinite, ShapeMismatch
from p2pnode.protocols.header import Slot
from p2pnode.training.short_wires import aggregate_in_pieces
from tests.p2pnode.aggregation.oracle import nnm, rotated_trimmed_mean
from tests.raising import raises

HUGE = torch.finfo(torch.float32).max

SHORT, LONG = Basis((640, 10, 0, 64, 1300)), Basis((640, 10, 0, 64, 16 * 257, 30000))
"""Vectors of the second are long enough for a compiled kernel in the first call."""

on_both_paths = pytest.mark.parametrize("basis", [SHORT, LONG], ids=["reference", "compiled"])


@pytest.fixture(autouse=True)
def _forget_earlier_calls(monkeypatch):
    monkeypatch.setattr(rotated, "_aggregated", Counter())


def normal(n, basis):
    return torch.randn(n, basis.length, generator=torch.Generator().manual_seed(n))


def expected(rows, f, basis):
    return rotated_trimmed_mean(rows, f, sizes=basis.sizes)[0]


@on_both_paths
@pytest.mark.parametrize(("n", "f"), [(2, 0), (4, 1), (5, 1), (9, 2), (7, 3)])
def test_result_is_that_of_scipy(basis, n, f):
    rows = normal(n, basis)
    assert np.allclose(aggregate(ROTATED, list(rows), f=f, basis=basis), expected(rows.numpy(), f, basis), atol=2e-6)


def test_rule_follows_a_pre_aggregation():
    rows = normal(5, SHORT).double()
    found = aggregate(f"nnm+{ROTATED}", rows, f=1, basis=SHORT)
    assert np.allclose(found, expected(nnm(rows.tolist(), 1), 1, SHORT), rtol=0, atol=1e-12)


@pytest.mark.parametrize(("dtype", "lanes"), [(torch.float32, 8), (torch.float32, 16), (torch.bfloat16, 16)])
def test_kernel_equals_the_reference_exactly_for_any_layers(monkeypatch, dtype, lanes):
    monkeypatch.setattr(llvm, "widest", lambda form: llvm.Format(form.bits, lanes))
    basis = Basis((*range(60, 300, 7), *np.random.default_rng(0).integers(0, 9000, 12).tolist(), 140_000), rest=5)
    rows = normal(5, basis).to(dtype)
    compiled = aggregate(ROTATED, rows, f=1, basis=basis)
    monkeypatch.setattr(rotated, "fits_cpu", lambda _: False)
    assert torch.equal(compiled, aggregate(ROTATED, rows, f=1, basis=basis))


@pytest.mark.parametrize("basis", [Basis((10,)), Basis((64,)), SHORT])
def test_short_vectors_are_compiled_after_many_calls_and_keep_every_bit(monkeypatch, basis):
    monkeypatch.setattr(rotated, "COMPILED_AFTER", 3 * (5 * basis.length + rotated.CALL_NUMBERS))
    monkeypatch.setattr(cpu_rotated, "trimmed_blocks", kernel := Mock(wraps=cpu_rotated.trimmed_blocks))
    rows = normal(5, basis)
    rows[:, :640] *= 0  # These zeros have both signs.
    assert len({aggregate(ROTATED, rows, f=1, basis=basis).numpy().tobytes() for _ in range(3)}) == 1
    assert kernel.call_count == 1


def test_reference_finds_infinity_where_the_caller_relies_on_a_kernel(monkeypatch):
    monkeypatch.setattr(rotated, "COMPILED_AT_ONCE", rotated.COMPILED_AFTER)
    rows = normal(5, LONG)
    with raises("training.non-finite", NonFinite):
        aggregate(ROTATED, HUGE * rows.sign(), f=1, basis=LONG)
    rows[4, 0] = torch.inf
    assert aggregate_with_info(ROTATED, rows, f=1, basis=LONG).dropped == (4,)


@on_both_paths
@pytest.mark.parametrize("liar", range(5))
def test_equal_honest_rows_of_any_scale_come_out_exactly(basis, liar):
    values, false = normal(2, basis)
    honest = (values * 10.0 ** (torch.arange(basis.length) % 83 - 44)).clamp(-HUGE, HUGE)
    rows = honest.repeat(5, 1)
    rows[liar] = HUGE * false.sign()
    assert torch.equal(aggregate(ROTATED, rows, f=1, basis=basis), honest)


@on_both_paths
def test_largest_possible_coordinate_does_not_overflow(basis):
    signs = torch.ones(basis.length)
    for tile in basis.tiles():
        tile.of(signs)[:] = torch.from_numpy(tile.signs)
    rows = HUGE * torch.stack([-signs, *[signs] * 4])
    assert torch.equal(aggregate(ROTATED, rows, f=1, basis=basis), rows[1])


@on_both_paths
@pytest.mark.parametrize("liars", [[0, 1], [2, 8]])
def test_huge_false_values_cost_no_precision(basis, liars):
    rows = 1 + 1e-4 * normal(9, basis)
    rows[liars] = torch.from_numpy(basis.restore(normal(2, basis).sign().numpy())) * (HUGE / 4)
    error = aggregate(ROTATED, rows, f=2, basis=basis).numpy() - expected(rows.numpy(), 2, basis)
    assert np.abs(error).max() < 2**-21


@on_both_paths
def test_huge_vector_has_the_same_coordinates_beside_any_other_vectors(basis):
    """Otherwise its sender could equivocate by rounding. Most of its coordinates here are only rounding errors."""
    spikes = (np.arange(basis.length) % 16 == 0) * 1e8
    false = torch.from_numpy(basis.restore(spikes) + normal(1, basis)[0].numpy()).float()
    seen = []
    for low, high in ((-100, 100), (-150, 130)):
        honest = torch.from_numpy(basis.restore(np.outer((low, low, high, high), np.ones(basis.length)))).float()
        seen.append(basis.rotate(aggregate(ROTATED, [*honest, false], f=2, basis=basis).numpy())[spikes == 0])
    assert np.allclose(*seen, atol=1e-3)


def test_order_of_the_additions_is_a_permanent_format():
    values = wanted = normal(16, SHORT).numpy()
    for _ in range(4):
        wanted = np.array([wanted[k] + sign * wanted[k + 1] for sign in (1, -1) for k in range(0, 16, 2)])
    assert np.array_equal(rotated._hadamard(values, np.empty_like(values)), wanted)


@on_both_paths
@pytest.mark.parametrize("bad", [torch.nan, torch.inf])
def test_row_that_is_not_finite_is_dropped_wherever_the_value_is(basis, bad):
    for place in (0, 639, 645, 700, 1003, basis.length - 1):
        rows = normal(5, basis)
        rows[place % 5, place] = bad
        assert aggregate_with_info(ROTATED, rows, f=1, basis=basis).dropped == (place % 5,)


@on_both_paths
def test_result_beyond_the_largest_float_is_an_error(basis):
    with raises("training.non-finite", NonFinite):
        aggregate(ROTATED, HUGE * normal(5, basis).sign(), f=1, basis=basis)


def test_much_of_a_change_that_only_one_site_makes_survives():
    rows = (torch.randint(5, (4000,), generator=torch.Generator().manual_seed(0)) == torch.arange(5)[:, None]).float()
    assert not aggregate("trimmed-mean", rows, f=1).any()
    assert aggregate(ROTATED, rows, f=1).mean() > 0.8 * rows.mean()


def test_basis_of_another_length_is_refused():
    with raises("training.shape-mismatch", ShapeMismatch, match="basis"):
        aggregate(ROTATED, normal(5, LONG)[:, 1:], f=1, basis=LONG)


MIXED = Basis((300, 7, 90))
"""The tests of the guided mean use this basis, which also has values that are not rotated."""


def guided(rows, f, weights, spare):
    """Returns the result in the rotated basis."""
    guide = Guide(np.float32(weights), spare)
    return MIXED.rotate(np.float64(rotated.trimmed_mean(torch.tensor(np.float32(rows)), f, MIXED, guide).numpy()))


@pytest.mark.parametrize(("n", "f", "spare"), [(5, 1, 1), (9, 2, 2), (9, 2, 1)])
def test_guided_result_is_the_weighted_mean_within_the_two_trimmed_means(n, f, spare):
    random = np.random.default_rng(0)
    rows, weights = random.normal(size=(n, MIXED.length)), random.dirichlet(np.ones(n))
    kept = np.sort(MIXED.rotate(rows), axis=0)[f:-f]
    expected = (weights @ MIXED.rotate(rows)).clip(kept[:-spare].mean(0), kept[spare:].mean(0))
    assert guided(rows, f, weights, spare) == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize("seed", range(40))
def test_nodes_with_any_weights_stay_in_the_honest_range_and_come_closer(seed):
    random, f = np.random.default_rng(seed), 1 + seed % 2
    n = 4 * f + 1 + seed % 3
    rows = np.vstack([random.choice([0.0, 1.0], (n - f, MIXED.length)), random.choice([-9.0, 9.0], (f, MIXED.length))])
    results = []
    for _ in range(6):
        spare = int(random.integers(1, f + 1))
        gathered = MIXED.restore(rows)[random.permutation(n)[: n - f + spare]]
        results.append(guided(gathered, f, random.dirichlet(np.full(len(gathered), 0.1)), spare))
    low, high = rows[:-f].min(0), rows[:-f].max(0)
    assert ((low - 1e-5 <= results) & (results <= high + 1e-5)).all()
    assert (np.ptp(results, axis=0) <= f / (n - 3 * f) * (high - low) + 1e-5).all()


@pytest.mark.long
@pytest.mark.parametrize("wire", ["float32", "int8"])
def test_compiled_guided_kernel_gives_the_bits_of_the_reference(wire):
    random = np.random.default_rng(0)
    sent = [to_wire(row, WIRES[wire], Slot(0)) for row in random.standard_normal((5, MIXED.length), np.float32)]
    rows = torch.from_numpy(np.stack([from_wire(row) for row in sent]))
    guide = Guide(np.float32(random.dirichlet(np.ones(5))), 1)
    expected = rotated._trimmed_blocks(rows, 1, MIXED, guide)
    if wire == "float32":
        found = cpu_rotated.trimmed_blocks(rows, 1, MIXED, guide)
        found[MIXED.unrotated] = 0
    else:
        found = torch.from_numpy(aggregate_in_pieces("rotated-trimmed-mean", sent, 1, MIXED, guide))
        expected[MIXED.unrotated] = rotated.trimmed_values(rows[:, MIXED.unrotated], 1, guide)
    assert found.equal(expected)
