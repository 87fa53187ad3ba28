"""A replaced file is durable before it takes its name, and readable by its owner alone."""

import errno
import fcntl
import os
import stat
from functools import partial
from pathlib import Path
from random import Random

import pytest

from p2pnode.errors import DiskError
from p2pnode.system.files import (
    UNFINISHED,
    exists,
    flush,
    following_umask,
    make_folder,
    replace_file,
    write_again,
    write_all,
)
from tests.machines import require_linux


@pytest.fixture
def path(tmp_path):
    return tmp_path / "file"


def fail(*_args, **_kwargs):
    raise OSError("no power")


def test_content_is_durable_before_the_new_name_and_the_name_after(path, monkeypatch):
    require_linux()
    calls = []

    def fsync(fd, real=os.fsync):
        place = Path(f"/proc/self/fd/{fd}").resolve()
        calls.append(("fsync", place.name, place.stat().st_size if place.is_file() else None))
        real(fd)

    def replace(*args, real=Path.replace):
        calls.append("rename")
        real(*args)

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(Path, "replace", replace)
    replace_file(path, lambda fd: write_all(fd, b"content"))
    assert calls == [("fsync", path.name + UNFINISHED, 7), "rename", ("fsync", path.parent.name, None)]
    assert path.read_bytes() == b"content"


def test_failed_write_leaves_the_old_file(path):
    path.write_bytes(b"old")
    with pytest.raises(DiskError, match="no power"):
        replace_file(path, fail)
    assert path.read_bytes() == b"old"


def test_only_the_owner_can_read_the_file_from_the_first_byte(path):
    """Even if a killed process left the temporary file with another mode."""
    left = path.with_name(path.name + UNFINISHED)
    left.touch(mode=0o644)
    left.chmod(0o644)
    modes = []

    def write(fd):
        modes.append(stat.S_IMODE(os.fstat(fd).st_mode))
        write_all(fd, b"content")

    replace_file(path, write)
    assert modes == [0o600]
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o644), (0o027, 0o640), (0o077, 0o600)])
def test_only_requested_files_follow_the_umask(tmp_path, request, umask, mode):
    request.addfinalizer(partial(os.umask, os.umask(umask)))
    (tmp_path / "folder").mkdir()
    (tmp_path / f"model.p2pnode{UNFINISHED}").touch(mode=0o600)
    with following_umask(tmp_path / "model", tmp_path / "folder"):
        for name in ("model", "folder/model", "model.key"):
            replace_file(tmp_path / name, lambda _: None)
    replace_file(tmp_path / "folder/later", lambda _: None)
    modes = {"model": mode, "folder/model": mode, "model.key": 0o600, "folder/later": 0o600}
    assert {name: stat.S_IMODE((tmp_path / name).stat().st_mode) for name in modes} == modes


@pytest.mark.parametrize(
    ("error", "expected"), [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"]), (errno.EIO, ["full", "raised"])]
)
def test_macos_flushes_the_cache_of_the_drive_and_hides_no_disk_error(monkeypatch, error, expected):
    calls = []

    def control(fd, command):
        calls.append(command)
        if error:
            raise OSError(error, os.strerror(error))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", "full", raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda fd: calls.append("fsync"))
    try:
        flush(0, metadata=False)
    except OSError:
        calls.append("raised")
    assert calls == expected


def test_folder_loses_only_the_files_that_a_crash_left_unfinished(path):
    path.touch()
    path.with_name(f"other{UNFINISHED}").touch()
    make_folder(path.parent)
    assert list(path.parent.iterdir()) == [path]


def test_file_is_written_again_in_place_and_in_bounded_pieces(path, monkeypatch):
    content, written, write = Random(0).randbytes(2**21 + 5), [], os.write
    path.write_bytes(content)
    inode = path.stat().st_ino
    monkeypatch.setattr(os, "write", lambda fd, data: (written.append(len(data)), write(fd, data))[1])
    write_again(path)
    assert written == [2**16] * 32 + [5]
    assert (path.read_bytes(), path.stat().st_ino) == (content, inode)


def test_file_is_missing_only_if_the_system_says_so(tmp_path):
    (file := tmp_path / "file").touch()
    assert [exists(path) for path in (tmp_path, file, file / "below", tmp_path / "none")] == [True, True, False, False]
    with pytest.raises(OSError, match="too long"):
        exists(tmp_path / ("n" * 256))
