"""The journal cuts off a torn tail, reports any other damage, and rewrites atomically."""

import errno
import os
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from p2pnode.errors import DiskError, JournalCorrupt, JournalError, JournalMissing
from p2pnode.storage.journal import RECORD_BYTES_MAX, SECTOR_BYTES, Journal, read_records
from p2pnode.system.files import make_folder
from tests.machines import require_linux
from tests.raising import raises

RECORDS = [b"first", b"", bytes(300), b"the last one"]


def write(path, records):
    """Append records, and return the file's size after each."""
    journal = Journal(path)
    sizes = [path.stat().st_size]
    for record in records:
        journal.append([record])
        sizes.append(path.stat().st_size)
    journal.close()
    return sizes


def read(path):
    journal = Journal(path)
    journal.close()
    return journal.records


@pytest.fixture
def path(tmp_path):
    Journal.make(tmp_path / "journal")
    return tmp_path / "journal"


@settings(max_examples=30, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(st.lists(st.binary(max_size=40) | st.just(bytes(RECORD_BYTES_MAX)), max_size=6), st.integers(0, 6))
def test_records_come_back_in_order_over_restarts(path, records, cut):
    Journal.make(path)
    write(path, records[:cut])
    write(path, records[cut:])
    assert read(path) == records
    assert path.stat().st_mode & 0o077 == 0


def test_torn_record_is_cut_off(path):
    sizes = write(path, RECORDS)
    whole = path.read_bytes()
    for index in range(len(RECORDS)):
        for end in (sizes[index], sizes[index] + 1, sizes[index] + 16, sizes[index + 1] - 1):
            path.write_bytes(whole[:end])
            assert read(path) == RECORDS[:index]
            assert path.stat().st_size == sizes[index]
            write(path, [b"after"])
            assert read(path) == [*RECORDS[:index], b"after"]


def test_any_damaged_byte_is_reported(path):
    """A damaged length must not make complete records look torn."""
    write(path, RECORDS)
    whole = path.read_bytes()
    for position in range(len(whole)):
        damaged = bytearray(whole)
        damaged[position] ^= 1 << position % 8
        path.write_bytes(damaged)
        with pytest.raises(JournalCorrupt, match=r"record at byte \d+ is damaged.*give it a new key"):
            Journal(path)
        assert path.read_bytes() == damaged


@pytest.fixture
def synced(monkeypatch):
    """Calls that synchronise the disk: name, file or folder, size."""
    require_linux()
    calls = []
    for real in (os.fsync, os.fdatasync):

        def spy(fd, real=real):
            place = Path(f"/proc/self/fd/{fd}").resolve()
            calls.append((real.__name__, place.name, place.stat().st_size if place.is_file() else None))
            real(fd)

        monkeypatch.setattr(os, real.__name__, spy)
    return calls


def test_records_are_durable_once_they_are_appended(path, synced):
    require_linux()
    journal = Journal(path)
    assert ("fsync", path.parent.name, None) in synced  # for the file's name
    synced.clear()
    journal.append([b"one", b"two"])
    assert synced == [("fdatasync", path.name, path.stat().st_size)]
    with pytest.raises(AssertionError):
        journal.append([bytes(RECORD_BYTES_MAX + 1)])
    journal.close()


@pytest.mark.parametrize(("call", "broken"), [("append", "fdatasync"), ("append", "write"), ("rewrite", "fsync")])
def test_no_write_follows_a_failed_one(path, monkeypatch, call, broken):
    """The system may have dropped the data, and report success at the next attempt."""
    require_linux()
    journal = Journal(path)
    with monkeypatch.context() as disk:
        disk.setattr(os, broken, fail)
        with pytest.raises(DiskError, match=f"^{path}: no power. Remedy: check the disk"):
            getattr(journal, call)([b"one"])
    for write_again in (journal.append, journal.rewrite):
        with raises("journal.unreliable", JournalError, match=f"{path}: an earlier write"):
            write_again([b"two"])
    journal.close()
    assert read(path) in ([], [b"one"])


def test_tail_of_zeros_is_cut_off(path):
    """A file system may keep a file's new length but not its new bytes."""
    sizes = write(path, [bytes(700), bytes(range(256)) * 4, b"the last one"])
    whole = path.read_bytes()
    for index in range(3):
        starts = [sizes[index], *range(-(-sizes[index] // SECTOR_BYTES) * SECTOR_BYTES, sizes[index + 1], SECTOR_BYTES)]
        for start in starts:
            for size in (sizes[index + 1], sizes[3], 5000):
                path.write_bytes(whole[:start] + bytes(size - start))
                assert len(read(path)) == index
                assert path.stat().st_size == sizes[index]


def test_zeros_within_a_sector_or_before_other_bytes_are_reported(path):
    sizes = write(path, [bytes(700), bytes(range(256)) * 4, b"the last one"])
    whole = path.read_bytes()
    for start, end in (
        (sizes[2] + 4, len(whole)),
        (sizes[2] + 20, len(whole)),
        (len(whole) - 1, len(whole)),
        (sizes[1], sizes[2]),
        (512, 1024),
    ):
        damaged = whole[:start] + bytes(end - start) + whole[end:]
        path.write_bytes(damaged)
        with pytest.raises(JournalCorrupt, match=r"is damaged"):
            Journal(path)
        assert path.read_bytes() == damaged


def test_missing_journal_is_reported_and_not_made(path):
    path.unlink()
    with raises("journal.missing", JournalMissing, match=f"{path}: there is none"):
        Journal(path)
    assert not path.exists()


@pytest.mark.parametrize(
    ("number", "remedy"),
    [
        (errno.ENOSPC, "make room for this user on its disk"),
        (errno.EFBIG, "make room for this user on its disk"),
        (errno.EROFS, "let this user write there"),
        (errno.ENOENT, "name a file in a folder that exists"),
        (errno.EIO, "check the disk and this user's limits"),
    ],
)
def test_disk_error_has_path_cause_and_remedy(path, monkeypatch, number, remedy):
    message = f"^{path}: {os.strerror(number)}. Remedy: {remedy}, then start again$"
    with monkeypatch.context() as patch:  # pytest needs `os.open` to remove the folder
        patch.setattr(os, "open", lambda *_: (_ for _ in ()).throw(OSError(number, os.strerror(number))))
        for act in (lambda: Journal(path), lambda: Journal.make(path), lambda: make_folder(path.parent)):
            with pytest.raises(DiskError, match=message.replace(str(path), f"{path.parent}.*")):
                act()


def test_rewrite_replaces_all_records(path):
    journal = Journal(path)
    journal.append(RECORDS)
    journal.rewrite([b"kept"])
    journal.append([b"next"])
    journal.close()
    assert read(path) == [b"kept", b"next"]


def test_start_and_rewrite_keep_the_mode_and_the_owner(path):
    """A node that root has started once must still start as its own user."""
    owner = (4321, 8765) if os.geteuid() == 0 else (path.stat().st_uid, path.stat().st_gid)
    os.chown(path, *owner)
    path.chmod(0o660)
    journal = Journal(path)
    journal.rewrite(RECORDS)
    journal.close()
    assert (path.stat().st_uid, path.stat().st_gid, path.stat().st_mode & 0o777) == (*owner, 0o660)


def fail(*_args, **_kwargs):
    raise OSError("no power")


def test_journal_behind_a_link_stays_there(path):
    (link := path.with_name("link")).symlink_to(path)
    journal = Journal(link)
    journal.rewrite([b"one"])
    journal.close()
    assert link.is_symlink()
    assert read_records(path) == [b"one"]


def test_partial_writes_are_completed(path, monkeypatch):
    os_write = os.write
    monkeypatch.setattr(os, "write", lambda fd, data: os_write(fd, data[:3]))
    write(path, RECORDS)
    assert read(path) == RECORDS
