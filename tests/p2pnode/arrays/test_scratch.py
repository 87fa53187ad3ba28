import errno
import os
import shutil

import numpy as np
import pytest

from benchmarks.support import memory
from p2pnode.arrays import scratch


@pytest.mark.long
def test_bytes_pass_through_without_staying_in_memory(tmp_path):
    parts = [np.random.default_rng(0).integers(256, size=size, dtype=np.uint8) for size in (32, 2**25 + 5, 0, 2**25)]
    expected = np.concatenate(parts)
    target = ~expected
    if (before := memory.forget_peak()) is None:
        pytest.skip("needs Linux")
    scratch.copy(scratch.joined(parts, tmp_path), target)
    assert memory.peak() - before < len(target) / 3
    assert np.array_equal(target, expected)
    assert not list(tmp_path.iterdir())


def test_full_disk_leaves_the_bytes_in_memory(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate", full, raising=False)
    whole = scratch.joined([np.ones(scratch.PIECE_BYTES, np.uint8)] * 2, tmp_path)
    assert whole.flags.owndata
    assert whole.sum() == 2 * scratch.PIECE_BYTES


@pytest.mark.parametrize(("states", "in_memory"), [(1.5, True), (10, False)])
def test_state_that_a_peer_asks_for_leaves_room_for_a_checkpoint(tmp_path, monkeypatch, states, in_memory):
    nbytes = 2 * scratch.PIECE_BYTES
    usage = shutil.disk_usage(tmp_path)._replace(free=int(states * nbytes))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert scratch.empty(nbytes, tmp_path).flags.owndata == (in_memory or not hasattr(os, "posix_fallocate"))
