"""The log of rounds returns only what was written, however its file is cut or damaged."""

import numpy as np
import pytest

from p2pnode.errors import DiskError, P2PNodeError
from p2pnode.protocols.header import Slot
from p2pnode.storage.round_log import Record, RoundLog
from p2pnode.vectors import digest_of

NETWORK = bytes(32)


def record(step):
    data = np.full(10, step, np.uint8)
    return Record(1, Slot(step), digest_of(data), data)


def reopened(folder, *steps):
    """The log after these steps were added, and the steps that it had before."""
    log = RoundLog(folder, NETWORK)
    found = list(log.recover())
    assert all(np.array_equal(one.data, record(one.slot.step).data) for one in found)
    for step in steps:
        log.add(record(step))
    log.flush()
    return log, [one.slot.step for one in found]


@pytest.fixture
def file(tmp_path):
    reopened(tmp_path, 0, 1, 2)
    return next(tmp_path.iterdir())


def test_cut_file_keeps_its_whole_records_and_takes_more(file):
    whole = file.read_bytes()
    mark = whole.index(b"\n") + 1
    for length in range(0, len(whole), 7):
        file.write_bytes(whole[:length])
        reopened(file.parent, 5)
        assert reopened(file.parent)[1] == [*range(3 * (length - mark) // (len(whole) - mark)), 5]


def test_each_damaged_byte_is_noticed(file):
    whole = file.read_bytes()
    for at in range(0, len(whole), 3):
        file.write_bytes(whole[:at] + bytes([whole[at] ^ 0xFF]) + whole[at + 1 :])
        assert set(reopened(file.parent)[1]) < {0, 1, 2}


def test_damage_after_the_start_is_not_served(file):
    log, _ = reopened(file.parent)
    file.write_bytes(file.read_bytes()[:-1] + b"x")
    with pytest.raises(DiskError, match="the disk has changed it"):
        log.read(Slot(2), record(2).digest)


def test_newer_format_is_refused_and_left_whole(file):
    file.write_bytes(newer := file.read_bytes().replace(b"rounds 1", b"rounds 2"))
    with pytest.raises(P2PNodeError, match="rounds"):
        reopened(file.parent)
    assert file.read_bytes() == newer
