import subprocess
import sys
import threading

import numpy as np
import pytest
import torch

from p2pnode.aggregation.kernels import openmp, threads


@pytest.fixture(params=["torch's threads", "own threads"])
def three(request, monkeypatch, grant):
    if request.param == "own threads":
        monkeypatch.setattr(openmp, "available", lambda: False)
    grant(3)
    return threading.Barrier(3, timeout=20)


def test_each_part_is_taken_once_by_one_of_the_granted_threads(three):
    taken = []

    def work(left):
        three.wait()
        for part in left:
            taken.append(part)  # noqa: PERF402  one by one, as a pass does

    threads.share(work, range(1000))
    assert sorted(taken) == list(range(1000))


def test_short_pass_stays_in_the_calling_thread(three):
    seen = []
    threads.share(lambda _: seen.append(threading.get_ident()), range(threads.PARTS_MIN - 1))
    assert seen == [threading.get_ident()]


def test_threads_compute_in_the_callers_mode(three):
    def modes():
        seen = []

        def work(_):
            three.wait()
            seen.append((np.float32(1e-37) / np.float32(1000) == 0, np.geterr()["over"]))

        threads.share(work, range(9))
        return seen

    if not torch.set_flush_denormal(False):
        pytest.skip("the CPU cannot flush")
    for flush, over in ((False, "raise"), (True, "ignore"), (False, "warn")):
        with threads.flushing(flush), np.errstate(over=over):
            assert modes() == [(flush, over)] * 3


def test_failure_in_a_helper_is_raised(three):
    caller = threading.get_ident()
    with pytest.raises(ZeroDivisionError):
        threads.share(lambda _: (three.wait(), 1 / (threading.get_ident() == caller)), range(9))


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="forks")
def test_forked_child_has_threads_of_its_own_although_torch_has_one():
    code = (
        "import os, signal, threading, torch\n"
        "from p2pnode.aggregation.kernels import threads\n"
        "torch.set_num_threads(1), threads.grant(2)\n"
        "def both():\n"
        "    barrier = threading.Barrier(2, timeout=20)\n"
        "    threads.share(lambda _: barrier.wait(), range(9))\n"
        "both()\n"
        "if not os.fork():\n"
        "    signal.alarm(30), both(), os._exit(0)\n"
        "assert not os.wait()[1]"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)
