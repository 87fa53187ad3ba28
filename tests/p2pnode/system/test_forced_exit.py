import itertools
import subprocess
import sys
import threading
from unittest.mock import Mock

import pytest

from p2pnode.system import forced_exit
from p2pnode.system.forced_exit import StopDeadline


@pytest.mark.parametrize(
    ("hangs", "unwinds", "busy", "seconds"),
    [(None, False, 1, 5), (True, False, 0, 5), (False, False, 0, 50), (True, True, 0, 50), (True, False, 1, 50)],
)
def test_stop_waits_the_whole_grace_only_for_work_that_may_end(monkeypatch, hangs, unwinds, busy, seconds):
    clock, ends, ended = iter(range(99)), [], threading.Event()

    def exit_now(code, _):
        ends.append((code, next(clock) - 1))
        deadline.cancel()
        ended.set()

    patches = {"HUNG_S": 5, "GRACE_S": 50, "_LOOK_EVERY_S": 0, "_exit_now": exit_now}
    patches["time"] = Mock(monotonic=clock.__next__, process_time=itertools.count(0, busy).__next__)
    for name, value in patches.items():
        monkeypatch.setattr(forced_exit, name, value)
    deadline = StopDeadline(143, lambda: unwinds)
    deadline.node = None if hangs is None else Mock(hangs=lambda: hangs)
    deadline.start()
    assert ended.wait(60)
    assert ends == [(143, seconds)]


LINGERS = """
import multiprocessing, sys, threading, time
from p2pnode.system import forced_exit
forced_exit.LINGER_S = 0.01
with forced_exit.bounded_exit():
    multiprocessing.get_context("fork").Process(target=time.sleep, args=(100,)).start()
    threading.Thread(target=time.sleep, args=(100,)).start()
    sys.exit(7)
"""


def test_threads_and_workers_that_stay_change_neither_the_end_nor_the_exit_code():
    """A worker that stayed would keep the pipes open."""
    assert subprocess.run([sys.executable, "-c", LINGERS], capture_output=True, check=False, timeout=60).returncode == 7
