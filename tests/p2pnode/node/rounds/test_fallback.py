"""The previous checkpoint outlasts its replacement and a restart, until it is released or restored."""

from pathlib import Path

import pytest

from p2pnode.config.site.home import Home
from p2pnode.errors import DiskError
from p2pnode.node.rounds.fallback import FallbackFile
from p2pnode.protocols.header import Slot

NETWORK = bytes(32)


def save(home, content):
    home.checkpoint.unlink(missing_ok=True)
    if content is not None:
        home.checkpoint.write_bytes(content)


def refuse(*_):
    raise PermissionError


@pytest.mark.parametrize("has_links", [True, False])
@pytest.mark.parametrize(("before", "after"), [(b"sound", b"disputed"), (None, b"disputed"), (b"sound", None)])
def test_restore_after_a_restart_brings_back_what_was_kept(tmp_path, monkeypatch, has_links, before, after):
    if not has_links:
        monkeypatch.setattr(Path, "hardlink_to", refuse)
    save(home := Home(tmp_path), before)
    FallbackFile(home, NETWORK).keep(Slot(16, 1))
    if after is not None:
        save(home, after)
    fallback = FallbackFile(home, NETWORK)
    assert fallback.slot == Slot(16, 1)
    fallback.restore()
    assert (home.checkpoint.read_bytes() if home.checkpoint.exists() else None) == before
    assert (fallback.slot, list(home.rounds.iterdir())) == (None, [])


def test_interrupted_copy_is_never_restored(tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "hardlink_to", refuse)
    monkeypatch.setattr("shutil.copyfileobj", refuse)
    save(home := Home(tmp_path), b"sound")
    with pytest.raises(DiskError):
        FallbackFile(home, NETWORK).keep(Slot(16, 1))
    FallbackFile(home, NETWORK).restore()
    assert home.checkpoint.read_bytes() == b"sound"


def test_checkpoint_that_is_released_or_of_another_network_is_never_restored(tmp_path):
    save(home := Home(tmp_path), b"old")
    for give_up in (lambda kept: kept.release()(), lambda _: FallbackFile(home, b"\1" * 32)):
        (fallback := FallbackFile(home, NETWORK)).keep(Slot(1, 1))
        save(home, b"new")
        give_up(fallback)
        assert not any(home.rounds.iterdir())
        FallbackFile(home, NETWORK).restore()
        assert home.checkpoint.read_bytes() == b"new"


@pytest.mark.parametrize("content", [b"sound", None])
def test_kept_name_is_durable_before_the_checkpoint_can_be_replaced(tmp_path, monkeypatch, content):
    durable = []
    monkeypatch.setattr("p2pnode.node.rounds.fallback.sync", lambda folder: durable.extend(folder.iterdir()))
    save(home := Home(tmp_path), content)
    FallbackFile(home, NETWORK).keep(Slot(16, 1))
    assert durable == list(home.rounds.iterdir()) != []
