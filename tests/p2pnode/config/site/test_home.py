"""One process at a time holds a home, until it ends."""

import fcntl
import os
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from p2pnode.config.site.home import Home
from tests.raising import raises

HOLD = (
    "import sys, pathlib; from p2pnode.config.site.home import Home\n"
    "with Home(pathlib.Path(sys.argv[1])).lock(): print('held', flush=True); sys.stdin.read()"
)


@contextmanager
def holder(path):
    """Another process that holds the home until its input ends."""
    process = subprocess.Popen(
        [sys.executable, "-c", HOLD, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    try:
        assert process.stdout.readline() == "held\n"
        yield process
    finally:
        process.kill()
        process.communicate(timeout=30)


def test_every_file_has_its_own_name_in_the_home():
    home = Home(Path("/some/where"))
    names = [name for name, member in vars(Home).items() if isinstance(member, property)]
    files = {getattr(home, name) for name in names}
    assert len(files) == len(names) >= 12
    assert {file.parent for file in files} == {home.path}


@pytest.mark.long
def test_second_process_is_refused_and_gets_the_id_of_the_first(tmp_path):
    with holder(tmp_path) as process:
        message = f"home {tmp_path}: process {process.pid} "
        for _ in range(2):
            with raises("home.in-use", match=message), Home(tmp_path).lock():
                pass
        process.communicate(timeout=30)
        assert process.returncode == 0
    assert not Home(tmp_path).pid.exists()


def test_one_process_cannot_hold_a_home_twice(tmp_path):
    with Home(tmp_path).lock(), raises("home.in-use", match=f"process {os.getpid()}"), Home(tmp_path).lock():
        pass


@pytest.mark.long
def test_pid_file_of_a_killed_process_locks_nothing(tmp_path):
    with holder(tmp_path) as process:
        process.kill()
        process.wait(timeout=30)
        assert Home(tmp_path).pid.read_text() == f"{process.pid}\n"
    Home(tmp_path).pid.write_text("123456789012345\n")  # longer than the next one
    for _ in range(2):
        with suppress(KeyError), Home(tmp_path).lock():
            assert Home(tmp_path).pid.read_text() == f"{os.getpid()}\n"
            raise KeyError  # releases the home


def test_missing_home_is_reported_with_a_remedy(tmp_path):
    for path, reason in ((tmp_path / "none", "No such file"), (Path("/dev/null"), "Not a directory")):
        message = f"home {path}: {reason}.*`p2pnode init`"
        with raises("home.not-found", match=message), Home(path).lock():
            pass


@pytest.mark.parametrize("taken", [True, False])
def test_lock_on_a_removed_pid_file_does_not_hold_the_home(tmp_path, monkeypatch, taken):
    """The holder removes the file between open and lock, and a third process may take the home."""
    home, lock = Home(tmp_path), fcntl.flock
    third = []

    def late(fd, operation):
        if not third:
            home.pid.unlink()
            third.append(os.open(home.pid, os.O_RDWR | os.O_CREAT) if taken else None)
            if taken:
                lock(third[0], fcntl.LOCK_EX)
        lock(fd, operation)

    monkeypatch.setattr(fcntl, "flock", late)
    if taken:
        with raises("home.in-use"), home.lock():
            pass
        os.close(third[0])
    else:
        with home.lock():
            assert home.pid.read_text() == f"{os.getpid()}\n"


def test_new_recording_replaces_none_after_old_ones_were_deleted(tmp_path):
    home = Home(tmp_path)
    for number in range(11):
        assert home.new_recording() == home.recordings / f"{number}.jsonl"
        home.new_recording().touch()
    (home.recordings / "3.jsonl").unlink()
    assert home.new_recording().name == "11.jsonl"
