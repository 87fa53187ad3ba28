"""A large vector leaves the memory only for a disk on which no later write can fail."""

import errno
import os
import shutil

import pytest

from benchmarks.support import memory
from p2pnode.arrays import scratch
from p2pnode.protocols.rounds.transfers.retention import HOME_MODELS
from p2pnode.storage.cold_vectors import COLD_BYTES_MIN, cold_vector

LENGTH = COLD_BYTES_MIN // 4


@pytest.fixture
def folder(on_disk):
    return on_disk


def test_large_vector_keeps_its_numbers_outside_the_memory(folder):
    before = memory.forget_peak()
    vector = cold_vector(LENGTH, folder, pytest.fail)
    for _ in range(2):
        for piece in scratch.pieces(vector):
            piece += 1
    assert all((piece == 2).all() for piece in scratch.pieces(vector))
    assert memory.peak() - before < vector.nbytes / 4
    assert not list(folder.iterdir())
    assert cold_vector(LENGTH - 1, folder, pytest.fail).flags.owndata


@pytest.mark.parametrize("cause", ["less than 1664 MiB free", "No space left", "neither ext4 nor XFS"])
def test_vector_stays_in_memory_and_says_why(folder, monkeypatch, cause):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    usage = shutil.disk_usage(folder)._replace(free=HOME_MODELS * COLD_BYTES_MIN)
    patches = {
        "less": (shutil, "disk_usage", lambda _: usage),
        "No": (os, "posix_fallocate", full),
        "neither": (scratch, "_IN_PLACE", ()),
    }
    monkeypatch.setattr(*patches[cause.split()[0]])
    reasons = []
    assert cold_vector(LENGTH, folder, reasons.append).flags.owndata
    (reason,) = reasons
    assert cause in reason
    assert "128 MiB more memory. Remedy:" in reason
