"""The spill file returns vectors bit for bit, reuses its space, and survives a full disk."""

import resource
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest

from p2pnode.protocols.header import Slot
from p2pnode.storage.spill_file import SpillFile
from tests.machines import require_linux

LENGTH = 1000


def numbers(value):
    return np.full(LENGTH, value, np.uint16)


def name(value):
    return bytes([value]) * 32


@contextmanager
def files_of_at_most(nbytes):
    """Simulate a full disk."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (nbytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


@pytest.fixture
def reasons():
    return []


@pytest.fixture
def spill(tmp_path, reasons):
    return SpillFile(tmp_path, np.dtype(np.uint16), LENGTH, reasons.append)


def unnamed_bytes():
    """Bytes of this process's open files without a name."""
    require_linux()
    open_files = [Path("/proc/self/fd") / fd.name for fd in Path("/proc/self/fd").iterdir()]
    return sum(fd.stat().st_size for fd in open_files if fd.exists() and fd.is_file() and fd.stat().st_nlink == 0)


def test_vectors_come_back_bit_for_bit(spill, tmp_path):
    assert [spill.put(Slot(value), name(value), numbers(value)) for value in range(5)] == [True] * 5
    assert spill.put(Slot(3), name(3), numbers(3)), "again"
    for value in range(5):
        read = spill.get(name(value))
        assert read.dtype == np.uint16
        assert read.tobytes() == numbers(value).tobytes()
    assert spill.get(name(5)) is None
    assert list(tmp_path.iterdir()) == []


def test_new_vectors_reuse_the_space_of_forgotten_ones(spill):
    before = unnamed_bytes()
    for value in range(200):
        spill.put(Slot(value), name(value), numbers(value))
        spill.forget(before=Slot(value - 2))
        for kept in range(max(0, value - 2), value + 1):
            assert (spill.get(name(kept)) == kept).all()
    assert spill.get(name(196)) is None
    assert unnamed_bytes() - before <= 4 * 2 * LENGTH


def test_full_disk_is_reported_once_and_used_again_when_it_has_space(spill, reasons, tmp_path):
    for value in (0, 1, 4):
        assert spill.put(Slot(value), name(value), numbers(value))
    spill.forget(before=Slot(1))
    with files_of_at_most(LENGTH):
        assert not spill.put(Slot(2), name(2), numbers(2))
        assert not spill.put(Slot(3), name(3), numbers(3))
        assert spill.get(name(2)) is None
    assert len(reasons) == 1
    assert str(tmp_path) in reasons[0]
    assert spill.put(Slot(2), name(2), numbers(2))
    here = (1, 2, 4)
    assert [spill.get(name(value)).tobytes() for value in here] == [numbers(value).tobytes() for value in here]
