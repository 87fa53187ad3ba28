"""A home that moves can sign in at most one place, and is never lost, whatever moment a crash comes."""

import shutil
from contextlib import suppress

import pytest

from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, DiskError
from p2pnode.storage.homes.moving import move, unpack
from tests.faults.disk import Disk, Machine
from tests.raising import raises

FILES = {
    "key.pem": b"a key",
    "signed.journal": b"what it signed",
    "evidence": None,
    "evidence/b": b"",
    "log": b"x" * 700,
}
OLD = {"a": None, **{f"a/{name}": data for name, data in FILES.items()}}


class World:
    """A simulated disk with a home, its file, and a new home."""

    def __init__(self, patch, root):
        self.machine, self.root = Machine(patch), root
        self.old, self.new, self.file = Home(root / "a"), Home(root / "b"), root / "a.home"

    def crashes(self, files, work):
        """Do the work on these files, and list all that a power cut may leave on the way."""
        disk = self.machine.disk = Disk(self.root, files)
        found = {}

        def note(_=None):
            found.update({tuple(sorted(image.items())): image for _, image in disk.images()})

        disk.before = note
        work()
        note()
        self.machine.disk = None
        return list(found.values())

    def put(self, files):
        Disk(self.root, files)

    def can_sign(self, home):
        return home.key.exists() and home.retirement() is None

    def can_be_unpacked(self, file):
        """In a copy, so that nothing is used up."""
        copy, home = self.root.with_suffix(".copy"), Home(self.root.with_suffix(".probe"))
        with suppress(ConfigError, FileNotFoundError):
            shutil.copy(file, copy)
            unpack(copy, home)
            shutil.rmtree(home.path)
            return True
        return False

    def content(self, home):
        found = {str(path.relative_to(home.path)): path for path in home.path.rglob("*") if path != home.pid}
        return {name: path.is_file() and path.read_bytes() for name, path in found.items()}


@pytest.fixture
def world(monkeypatch, tmp_path):
    return World(monkeypatch, tmp_path / "disk")


def whole():
    return {name: data is not None and data for name, data in FILES.items()}


@pytest.mark.long
def test_power_cut_at_any_moment_of_a_move_leaves_one_home_that_can_sign_or_none_and_the_command_goes_on(world):
    images = world.crashes(OLD, lambda: move(world.old, world.file))
    seen = set()
    for image in images:
        world.put(image)
        packed = [world.can_be_unpacked(file) for file in (world.file, world.file.with_name("a.home.new"))]
        places = world.can_sign(world.old), any(packed)
        seen.add(places)
        assert places != (True, True)
        if world.old.key.exists():
            move(world.old, world.file)
        assert not world.can_sign(world.old)
        unpack(world.file, world.new)
        assert world.content(world.new) == whole()
    assert seen == {(True, False), (False, False), (False, True)}
    assert len(images) > 30


@pytest.mark.long
def test_power_cut_at_any_moment_of_unpacking_leaves_one_place_that_can_sign_or_none_and_the_command_goes_on(world):
    world.put(OLD)
    move(world.old, world.file)
    images = world.crashes({"a.home": world.file.read_bytes()}, lambda: unpack(world.file, world.new))
    seen = set()
    for image in images:
        world.put(image)
        places = world.can_be_unpacked(world.file), world.can_sign(world.new)
        seen.add(places)
        assert places != (True, True)
        if places[1]:
            with raises("archive.already-unpacked", match=r"/b\b"):
                unpack(world.file, world.new)
        else:
            unpack(world.file, world.new)
        assert world.can_sign(world.new)
        assert world.content(world.new) == whole()
    assert seen == {(True, False), (False, False), (False, True)}
    assert len(images) > 30


def test_moved_home_refuses_to_run_and_a_file_is_unpacked_once(world):
    world.put(OLD)
    move(world.old, world.file)
    with (
        raises("home.moved", match=r"a\.home"),
        world.old.lock(),
    ):
        pass
    with raises("home.moved"):
        move(world.old, world.file)
    with raises("home.not-empty"):
        unpack(world.file, Home(world.root))
    unpack(world.file, world.new)
    for home in (world.new, world.old, Home(world.root / "c")):
        with raises("archive.already-unpacked"):
            unpack(world.file, home)
    with world.new.lock():
        assert b"a key" not in world.file.read_bytes()
        assert world.new.key.stat().st_mode & 0o077 == 0


def test_move_is_undone_by_unpacking_into_the_old_home(world):
    world.put(OLD)
    move(world.old, world.file)
    unpack(world.file, world.old)
    assert world.can_sign(world.old)
    assert world.content(world.old) == whole()


def test_interrupted_move_whose_file_is_gone_is_not_repeated(world):
    """Somebody may have unpacked it elsewhere."""
    disk = world.machine.disk = Disk(world.root, OLD)

    def interrupt(operation):
        if operation == "unlink":
            disk.before = lambda operation: None
            raise KeyboardInterrupt

    disk.before = interrupt
    with pytest.raises(KeyboardInterrupt):
        move(world.old, world.file)
    assert world.old.key.exists()
    world.file.unlink()
    with raises("home.moved"):
        move(world.old, world.file)


def test_running_home_and_damaged_or_incomplete_files_are_refused(world):
    world.put(OLD)
    with world.old.lock(), raises("home.in-use"):
        move(world.old, world.file)
    move(world.old, world.file)
    packed = world.file.read_bytes()
    for damaged in (packed[:-1], packed.replace(b"what it signed", b"what it sighed"), b"", b"PK"):
        world.file.write_bytes(damaged)
        with raises("archive.damaged", match="`p2pnode move`"):
            unpack(world.file, world.new)
        assert not world.can_sign(world.new)
        shutil.rmtree(world.new.path, ignore_errors=True)


def test_full_disk_leaves_the_home_in_use_and_no_file_with_its_key(world):
    world.put(OLD)
    with pytest.raises(DiskError, match="Remedy: name a file in a folder that exists"):
        move(world.old, world.root / "missing" / "a.home")
    disk = world.machine.disk = Disk(world.root, OLD)

    def full(operation):
        if operation == "write":
            raise OSError(28, "No space left on device")

    disk.before = full
    with pytest.raises(DiskError, match="No space left"):
        move(world.old, world.file)
    assert [path.name for path in world.root.iterdir()] == ["a"]
    assert world.can_sign(world.old)


def test_only_a_sealed_key_goes_where_others_can_read_it(world, monkeypatch):
    world.put(OLD)
    readable = world.file.with_name("a.home.new")
    readable.touch(0o644)
    monkeypatch.setattr("os.fchmod", lambda fd, mode: None)  # as on a disk without modes
    with raises("archive.exposes-key", match="`p2pnode seal`"):
        move(world.old, world.file)
    assert world.can_sign(world.old)
    assert not readable.exists()
    readable.touch(0o644)
    world.old.key.unlink()
    monkeypatch.setattr("p2pnode.config.identity.keys.SEAL_MEMORY_BYTES", 8192)
    NodeKey.of_seed(bytes(32)).save(world.old.key, b"secret")
    sealed = world.old.key.read_bytes()
    move(world.old, world.file)
    unpack(world.file, world.new)
    assert world.new.key.read_bytes() == sealed
