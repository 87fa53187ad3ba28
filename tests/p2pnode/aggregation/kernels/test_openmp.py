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
