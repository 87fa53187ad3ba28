"""The log of rounds returns only what was written, however its file is cut or damaged."""

import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import numpy as np
import pytest

from benchmarks.support import memory
from p2pnode.arrays.vectors import digest_of
from p2pnode.errors import DiskError, P2PNodeError
from p2pnode.protocols.header import Slot
from p2pnode.storage import round_log
from p2pnode.storage.round_log import (
    FILE_STEPS,
    LARGE_BYTES,
    SHARED_BYTES_MAX,
    Forgotten,
    Head,
    Record,
    RoundLog,
    read_heads,
)
from tests.raising import raises

NETWORK = bytes(32)


def record(step, length=10):
    data = np.full(length, step, np.uint8)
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
    file.write_bytes(newer := file.read_bytes().replace(b"rounds 2", b"rounds 3"))
    with raises("file.newer-format", P2PNodeError, match="rounds"):
        reopened(file.parent)
    assert file.read_bytes() == newer


def test_file_of_the_first_format_is_read_and_continued(file):
    file.write_bytes(file.read_bytes().replace(b"rounds 2", b"rounds 1"))
    reopened(file.parent, 3, 8)
    assert reopened(file.parent)[1] == [0, 1, 2, 3, 8]


def test_record_whose_step_does_not_belong_into_its_file_is_reported_and_not_recovered(tmp_path):
    reopened(tmp_path, FILE_STEPS, FILE_STEPS + 1)
    (file,), reported = tmp_path.iterdir(), []
    for first, kept in ((1, FILE_STEPS), (FILE_STEPS + 1, FILE_STEPS + 1)):
        file = file.rename(tmp_path / f"{first:020}-{NETWORK.hex()}")
        log = RoundLog(tmp_path, NETWORK, lambda path, why: reported.append(why))
        assert [one.slot.step for one in log.recover()] == [kept]
    assert reported == [f"a record of step {step} is damaged" for step in (FILE_STEPS + 1, FILE_STEPS)]


def test_start_deletes_the_log_of_another_network_and_no_other_file(file):
    (notes := file.with_name("notes.txt")).touch()
    assert list(RoundLog(file.parent, b"o" * 32).recover()) == []
    assert list(file.parent.iterdir()) == [notes]


def test_heads_of_the_whole_records_are_read_from_the_latest_on(file):
    reopened(file.parent, FILE_STEPS)
    file.write_bytes(file.read_bytes()[:-1])
    expected = [Head(NETWORK.hex(), 1, Slot(step), record(step).digest) for step in (FILE_STEPS, 1, 0)]
    assert list(read_heads(file.parent)) == expected


def test_release_frees_only_earlier_records_that_are_on_disk(tmp_path):
    log, _ = reopened(tmp_path, 1, 2)
    log.add(record(0))
    log.release(Slot(2))
    assert [log.is_in_memory(Slot(step), record(step).digest) for step in range(3)] == [True, False, True]
    assert all(np.array_equal(log.read(Slot(step), record(step).digest), record(step).data) for step in range(3))


def large(folder, *steps):
    log = RoundLog(folder, NETWORK)
    for step in steps:
        log.add(record(step, SHARED_BYTES_MAX))
        log.flush()
    return log


def on_disk(folder):
    return [one.slot.step for one in RoundLog(folder, NETWORK).recover()]


def test_large_step_leaves_the_disk_when_it_is_forgotten(tmp_path):
    log = large(tmp_path, 0, 1, 2)
    log.forget(2)
    assert on_disk(tmp_path) == [2]
    with pytest.raises(Forgotten):
        log.read(Slot(1), record(1, SHARED_BYTES_MAX).digest)


def test_limit_drops_the_oldest_steps_but_none_that_a_restart_needs(tmp_path):
    log = large(tmp_path, 0, 1, 2)
    log.limit(5 * SHARED_BYTES_MAX // 2, 2)
    assert on_disk(tmp_path) == [1, 2]
    for step, kept in ((3, [2, 3]), (4, [2, 3, 4])):
        log.add(record(step, SHARED_BYTES_MAX))
        log.flush()
        assert on_disk(tmp_path) == kept


@pytest.mark.parametrize("again", [(), (0,)], ids=["file is gone", "file is another"])
def test_round_that_is_forgotten_during_a_read_is_not_taken_for_damage(file, monkeypatch, again):
    log, _ = reopened(file.parent)

    def overtaken(*arguments, read=np.fromfile, **options):
        log.forget(8)
        for step in again:
            log.add(record(step))
        log.flush()
        return read(*arguments, **options)

    monkeypatch.setattr(np, "fromfile", overtaken)
    with pytest.raises(Forgotten):
        log.read(Slot(2), record(2).digest)


def test_reader_gets_the_bytes_or_forgotten_while_other_threads_change_the_log(tmp_path):
    log, records = RoundLog(tmp_path, NETWORK), [record(step) for step in range(40)]

    def write():
        for one in records:
            log.add(one)
            log.flush()
            log.forget(one.slot.step - 2)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        while not writer.done():
            log.release(Slot(len(records)))
            for one in records:
                with suppress(Forgotten):
                    assert np.array_equal(log.read(one.slot, one.digest), one.data)
    writer.result()
    assert np.array_equal(log.read(Slot(39), records[39].digest), records[39].data)


def test_large_record_leaves_the_memory_when_it_is_written_and_is_read_without_returning(tmp_path):
    log, one = RoundLog(tmp_path, NETWORK), record(1, 4 * LARGE_BYTES)
    key, held = (one.slot, one.digest), weakref.ref(one.data)
    log.add(one)
    del one
    assert log.read(*key) is held()
    assert not log.is_in_memory(*key), "the event loop would read it just after the flush"
    log.flush()
    assert held() is None
    if (before := memory.forget_peak()) is None:
        pytest.skip("needs Linux")
    data = log.read(*key)
    assert memory.peak() - before < len(data) / 3
    log.forget(2)
    assert digest_of(data) == key[1]


@pytest.mark.parametrize("end", [b"x", b""], ids=["changed", "cut"])
def test_damage_of_a_large_record_is_not_served(file, monkeypatch, end):
    monkeypatch.setattr(round_log, "LARGE_BYTES", 10)
    log, _ = reopened(file.parent)
    file.write_bytes(file.read_bytes()[:-1] + end)
    assert np.array_equal(log.read(Slot(1), record(1).digest), record(1).data)
    with pytest.raises(DiskError, match="the disk has changed it"):
        log.read(Slot(2), record(2).digest)


def test_large_record_is_hashed_once_in_a_round_and_its_length_is_always_checked(file, monkeypatch):
    hashed, digest_of_parts = [], round_log.digest_of_parts
    monkeypatch.setattr(round_log, "LARGE_BYTES", 10)
    monkeypatch.setattr(round_log, "digest_of_parts", lambda parts: hashed.append(1) or digest_of_parts(parts))
    (log, _), one = reopened(file.parent), record(2)
    for rounds in (1, 2):
        log.release(Slot(rounds))
        assert all(np.array_equal(log.read(one.slot, one.digest), one.data) for _ in range(3))
        assert len(hashed) == rounds
    file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(DiskError, match="the disk has changed it"):
        log.read(one.slot, one.digest)
