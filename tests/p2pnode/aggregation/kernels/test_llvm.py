import gc
import inspect
import os
import signal
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from p2pnode.aggregation.kernels import llvm

pytestmark = pytest.mark.long

EMPTY = "define i8 @kernel(ptr %a, ptr %b, ptr %c, i64 %d, i64 %e, i64 %f) { ret i8 0 }"


def test_bound_call_outlives_its_kernel():
    """A full cache may drop a kernel that another thread still runs."""
    row, out = np.ones(128, np.float32), np.zeros(128, np.float32)
    kernel = inspect.unwrap(llvm.kernel)(llvm.FLOAT32, 1, 1, llvm.mean_of_ranks(0, 1))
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
    owner = [llvm.Kernel(EMPTY)]
    owner.append(owner)
    del owner
    gc.collect()
    assert freed == ["engine", "context"]


def test_interrupted_compilation_never_frees_its_context_before_its_engine(monkeypatch):
    gc.collect()
    freed = []
    monkeypatch.setattr(llvm.llvm.ExecutionEngine, "_dispose", lambda _: freed.append("engine"))
    monkeypatch.setattr(llvm.llvm.ContextRef, "_dispose", lambda _: freed.append("context"))

    def interrupt(engine):
        raise KeyboardInterrupt

    monkeypatch.setattr(llvm.llvm.ExecutionEngine, "finalize_object", interrupt)
    owner = []
    try:
        llvm.Kernel(EMPTY)
    except KeyboardInterrupt as error:
        owner += [error, owner]
    del owner
    gc.collect()
    assert freed == ["engine"]


class WatchedLock:
    """The lock of compilations, which also counts the threads that have asked for it."""

    def __init__(self):
        self._lock, self.asked = llvm._LOCK, threading.Semaphore(0)

    def __enter__(self):
        self.asked.release()
        self._lock.__enter__()

    def __exit__(self, *error):
        self._lock.__exit__(*error)


def test_threads_compile_a_kernel_once_and_a_cached_one_needs_no_lock(monkeypatch):
    lock, made = WatchedLock(), []
    monkeypatch.setattr(llvm, "_LOCK", lock)

    @llvm.cached
    def make(name):
        made.append(name)
        if len(made) == 1:
            # The first call goes on only when all four threads have missed the cache.
            assert all(lock.asked.acquire(timeout=30) for _ in range(4))
        return llvm.Kernel(EMPTY)

    with ThreadPoolExecutor(4) as pool:
        (kernel,) = set(pool.map(make, ["mean"] * 4))
    monkeypatch.setattr(llvm, "_LOCK", unused := WatchedLock())
    assert make("mean") is kernel
    assert not unused.asked.acquire(blocking=False)
    assert made == ["mean"]


def test_full_cache_frees_its_oldest_kernels(monkeypatch):
    monkeypatch.setattr(llvm, "KERNELS_MAX", 2)
    make = llvm.cached(lambda number: llvm.Kernel(EMPTY))
    calls = [weakref.ref(make(number)._call) for number in range(4)]
    gc.collect()
    assert [call() is not None for call in calls] == [False, False, True, True]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_child_that_is_forked_during_a_compilation_can_compile(monkeypatch):
    compiling, forking, compile_ = threading.Event(), threading.Event(), llvm._compile

    def slow(*arguments):
        compiling.set()
        forking.wait()
        return compile_(*arguments)

    monkeypatch.setattr(llvm, "_compile", slow)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(llvm.Kernel, EMPTY)
        compiling.wait()
        # The other thread wakes up, but it needs the interpreter's lock, which this one keeps until it forks or waits.
        forking.set()
        if (child := os.fork()) == 0:
            try:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                signal.alarm(20)
                llvm.Kernel(EMPTY)
                os._exit(0)
            finally:
                os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    with ThreadPoolExecutor(1) as pool:
        pool.submit(llvm.Kernel, EMPTY).result()
