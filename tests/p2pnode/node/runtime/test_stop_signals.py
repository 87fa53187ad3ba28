"""Signals stop a node, and leave the processes alone that it forks."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.long


ENDS_POOLS = """
import multiprocessing
from p2pnode.node.runtime.stop_signals import StopSignals

with StopSignals():
    for _ in range(40):
        with multiprocessing.get_context("fork").Pool(4):
            pass
"""


def test_forked_processes_end_by_sigterm():
    """A pool that ends sends it to its workers and waits for them, even for those that have just begun."""
    assert subprocess.run([sys.executable, "-c", ENDS_POOLS], check=False, timeout=60).returncode == 0
