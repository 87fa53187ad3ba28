"""The pool reuses memory when nothing refers to it any more."""

import gc
import threading
import tracemalloc
import weakref

import numpy as np
import pytest
import torch

from p2pnode.network.buffer_pool import RECYCLED_BYTES_MIN, BufferPool

LONG = RECYCLED_BYTES_MIN


def address(array):
    return array.__array_interface__["data"][0]


def test_freed_memory_is_reused_for_the_same_length():
    pool = BufferPool()
    one = pool.take(LONG)
    where = address(one)
    other = pool.take(LONG)
    assert address(other) != where
    del one
    assert address(pool.take(2 * LONG)) != where
    assert address(pool.take(LONG)) == where


SHARES = {
    "a view": lambda array: array.view(np.float32),
    "a slice of a view": lambda array: array.view(np.float32)[3:5],
    "a tensor": lambda array: torch.from_numpy(array.view(np.float32)),
    "a part of a tensor": lambda array: torch.from_numpy(array)[7:].view(torch.int8),
    "its bytes": lambda array: array.data,
    "some of its bytes": lambda array: array.view(np.uint16).data[1:3],
    "what numpy makes of its bytes": lambda array: np.frombuffer(array.data, np.int32),
}


@pytest.mark.long
@pytest.mark.parametrize("share", SHARES)
def test_shared_memory_is_not_reused(share):
    pool = BufferPool()
    array = pool.take(LONG)
    where, shared = address(array), SHARES[share](array)
    del array
    gc.collect()
    assert address(pool.take(LONG)) != where
    del shared
    gc.collect()
    assert where in {address(array) for array in [pool.take(LONG) for _ in range(3)]}


def test_last_reference_may_end_in_another_thread():
    pool = BufferPool()
    held = [pool.take(LONG)]
    where = address(held[0])
    thread = threading.Thread(target=held.clear)
    thread.start()
    thread.join()
    assert address(pool.take(LONG)) == where


def test_short_arrays_are_left_to_the_allocator():
    pool = BufferPool()
    pool.take(LONG - 1)
    assert not pool._free


def test_clearing_frees_all_memory_but_what_is_in_use():
    pool = BufferPool()
    held = [pool.take(LONG) for _ in range(3)]
    held.pop()
    blocks = [weakref.ref(block) for block in pool._free[LONG]]
    pool.clear()
    assert [block() is None for block in blocks] == [True]
    tracemalloc.start()
    held = [pool.take(LONG) for _ in range(3)]
    pool.clear()
    del held[1:]
    left, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert LONG <= left < 2 * LONG
