import sys
import threading

import pytest

from p2pnode.aggregation.kernels import openmp

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="torch has GNU OpenMP only on Linux")


def test_job_runs_in_several_threads_at_once():
    together, threads = threading.Barrier(2), set()
    openmp.in_threads(lambda: (together.wait(60), threads.add(threading.get_ident())), 2)
    assert len(threads - {threading.get_ident()}) == 1


def test_failure_in_another_thread_reaches_the_caller():
    caller = threading.get_ident()
    with pytest.raises(ZeroDivisionError):
        openmp.in_threads(lambda: 1 / (threading.get_ident() == caller), 2)


def test_caller_works_outside_a_callback_and_may_be_interrupted():
    caller, parents = threading.get_ident(), []

    def job():
        if threading.get_ident() == caller:
            parents.append(sys._getframe(1).f_code.co_name)
            raise KeyboardInterrupt

    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            openmp.in_threads(job, 2)
    assert parents == ["in_threads"] * 2
