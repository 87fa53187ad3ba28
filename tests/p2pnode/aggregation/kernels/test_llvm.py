import gc

import numpy as np
import pytest

from p2pnode.aggregation.kernels import llvm

pytestmark = pytest.mark.long


def test_bound_call_outlives_its_kernel():
    """Of two threads that compile a kernel at once, a cache keeps only one result."""
    row, out = np.ones(128, np.float32), np.zeros(128, np.float32)
    kernel = llvm.kernel.__wrapped__(llvm.FLOAT32, 1, 1, llvm.mean_of_ranks(0, 1))
    call = kernel.bind([row.ctypes.data], [out.ctypes.data])
    del kernel
    gc.collect()
    call(0, 128)
    assert out.all()


def test_engine_is_freed_before_its_context_even_in_a_reference_cycle(monkeypatch):
    gc.collect()
    freed = []
    monkeypatch.setattr(llvm.llvm.ExecutionEngine, "_dispose", lambda _: freed.append("engine"))
    monkeypatch.setattr(llvm.llvm.ContextRef, "_dispose", lambda _: freed.append("context"))
    owner = [llvm.kernel.__wrapped__(llvm.FLOAT32, 1, 1, llvm.mean_of_ranks(0, 1))]
    owner.append(owner)
    del owner
    gc.collect()
    assert freed == ["engine", "context"]
