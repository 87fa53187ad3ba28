"""Vectors of a short wire give the same aggregate in pieces as they do whole."""

import tracemalloc

import numpy as np
import pytest

from p2pnode.aggregation import aggregate
from p2pnode.aggregation.basis import Basis
from p2pnode.aggregation.registry import ROTATED
from p2pnode.arrays.vectors import from_wire, to_wire
from p2pnode.protocols.header import BFLOAT16, FLOAT16, INT8, Slot
from p2pnode.training import short_wires
from p2pnode.training.local_step import aggregate_received


@pytest.mark.parametrize("dtype", [BFLOAT16, FLOAT16, INT8])
@pytest.mark.parametrize("rule", [pytest.param(ROTATED, marks=pytest.mark.long), "trimmed-mean", "mean"])
def test_pieces_give_the_aggregate_of_whole_vectors(monkeypatch, rule, dtype):
    monkeypatch.setattr(short_wires, "PIECE", 1024)
    rng = np.random.default_rng(dtype)
    sizes = rng.permutation([5, 63, 64, *rng.integers(1, 900, 4), *rng.integers(1025, 4000, 2)]).tolist()
    basis = Basis(sizes, (int(rng.integers(sum(sizes))),), rest=7)
    magnitudes = 10 ** rng.uniform(-8, 4, basis.length).astype(np.float32)
    rows = [to_wire(one * magnitudes, dtype, Slot(0)) for one in rng.standard_normal((5, basis.length), np.float32)]
    basis, f = basis if rule == ROTATED else None, int(rule != "mean")
    whole = aggregate(rule, [*map(from_wire, rows)], f=f, basis=basis)
    assert np.array_equal(short_wires.aggregate_in_pieces(rule, rows, f, basis), whole)


def test_no_vector_is_converted_whole(monkeypatch):
    monkeypatch.setattr(short_wires, "PIECE", 2**13)
    model = np.linspace(0, 1, 2**19, dtype=np.float32)
    tracemalloc.start()
    try:
        aggregate_received("trimmed-mean", [to_wire(model, INT8, Slot(0))] * 5, 1, 0, None, pytest.fail)
        assert tracemalloc.get_traced_memory()[1] < 2 * model.nbytes
    finally:
        tracemalloc.stop()
