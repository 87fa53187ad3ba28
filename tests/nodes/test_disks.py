"""Nodes on slow, full and damaged disks."""

import asyncio
import errno
import os
import threading
import time
from collections import Counter
from pathlib import Path

import pytest
import uvloop

from p2pnode.errors import DiskError, JournalCorrupt, JournalMissing
from p2pnode.network.mesh import Mesh
from p2pnode.node.runtime import build
from p2pnode.node.runtime import event_loop as runtime
from p2pnode.node.runtime.startup import stores
from p2pnode.protocols.effects import Certificate, Echo, Proposal
from p2pnode.storage.checkpoint import OUTBOX_STEPS
from p2pnode.storage.signer import DurableSigner
from tests.loopback import found_network, until
from tests.machines import require_linux
from tests.raising import raises
from tests.running_nodes import RUN_S, make, run_homes

pytestmark = pytest.mark.long


def test_node_with_a_large_model_keeps_one_own_vector_in_memory(tmp_path, monkeypatch):
    """Proposals of earlier steps are read from disk, and no peer needs the aggregates."""
    _, homes = found_network(tmp_path, 2, steps=10, recipe={"name": "dsgd"})
    monkeypatch.setattr(build, "_RETAINED_BYTES", 1)
    most = Counter()

    class Watched(build.VectorStore):
        def take(self, *what):
            most["own"] = max(most["own"], len(self._own))
            most["others"] = max(most["others"], len(self._held))
            return super().take(*what)

    monkeypatch.setattr(build, "VectorStore", Watched)
    uvloop.run(run_homes(homes))
    assert most["own"] == 1
    assert most["others"] <= 2


class Watch:
    """Checks that each signature is flushed to disk before it is sent."""

    def __init__(self):
        self.waiting, self.durable = set(), set()
        self.reserved = 0
        self.left = Counter()

    def leaves(self, message, me):
        for kind, signature in _signatures(message, me):
            assert signature in self.durable, f"a {kind} leaves before it is durable"
            self.left[kind] += 1


def _signatures(message, me):
    """The signatures of `me` in a message."""
    match message:
        case Proposal(signed) if signed.header.origin == me:
            yield "proposal", signed.signature
        case Certificate(signed, echoes):
            if signed.header.origin == me:
                yield "proposal", signed.signature
            yield from (("echo", signature) for member, signature in echoes if member == me)
        case Echo(_, _, signature):
            yield "echo", signature


def test_no_signature_is_sent_before_it_or_its_step_is_on_disk(tmp_path, monkeypatch):
    watches = {}

    class WatchedSigner(DurableSigner):
        def __init__(self, identity, path, *more):
            super().__init__(identity, path, *more)
            self.watch = watches.setdefault(path.parent.name, Watch())

        def sign(self, claim):
            signature = super().sign(claim)
            if self.is_reserved(claim.step):
                self.watch.reserved += 1
                self.watch.durable.add(signature)
            elif signature not in self.watch.durable:
                self.watch.waiting.add(signature)
            return signature

        def reserve_steps(self, *which):
            time.sleep(0.01)
            super().reserve_steps(*which)

        def flush(self):
            time.sleep(0.002)  # a slow disk shows if the node does not wait for it
            super().flush()
            self.watch.durable |= self.watch.waiting
            self.watch.waiting.clear()

    class WatchedMesh(Mesh):
        def broadcast(self, message, to=None):
            watches[self._config.name].leaves(message, self.me)
            super().broadcast(message, to)

    monkeypatch.setattr(stores, "DurableSigner", WatchedSigner)
    monkeypatch.setattr(runtime, "Mesh", WatchedMesh)
    _, homes = found_network(tmp_path, 5, 1, steps=12)
    monkeypatch.setattr(
        "p2pnode.protocols.steps.reserved_steps.reserved_steps_max", lambda steps: 64
    )  # as in a long run
    uvloop.run(run_homes(homes))
    for watch in watches.values():
        assert watch.left["proposal"] >= 12
        assert watch.left["echo"] >= 12
        assert watch.reserved


@pytest.mark.parametrize("writes", ["flush", "reserve_steps"])
def test_journal_is_not_closed_during_a_write(tmp_path, monkeypatch, writes):
    """The writing thread outlives the task that waits for it, and a closed file descriptor may be reused."""
    closed, closed_meanwhile = threading.Event(), []

    def pause():
        loop.call_soon_threadsafe(driver.stop)
        closed_meanwhile.append(closed.wait(0.3))

    class SlowDisk(DurableSigner):
        def flush(self):
            if writes == "flush":
                pause()
            super().flush()

        def reserve_steps(self, *which):
            if writes == "reserve_steps":
                pause()
            super().reserve_steps(*which)

        def close(self):
            closed.set()
            super().close()

    monkeypatch.setattr(stores, "DurableSigner", SlowDisk)
    _, (home,) = found_network(tmp_path, 1, steps=10**6)

    async def work():
        nonlocal driver, loop
        driver, loop = make(home), asyncio.get_running_loop()
        await asyncio.wait_for(driver.run(), RUN_S)

    driver = loop = None
    uvloop.run(work())
    assert closed_meanwhile == [False]


def test_damaged_journal_stops_the_node(tmp_path):
    _, (home,) = found_network(tmp_path, 1, steps=2, shutdown_grace_s=0.1)
    uvloop.run(run_homes([home]))
    data = bytearray(home.journal.read_bytes())
    data[20] ^= 1
    home.journal.write_bytes(data)
    with pytest.raises(JournalCorrupt, match="must not sign"):
        make(home)


def test_missing_journal_stops_the_node_and_is_not_recreated(tmp_path):
    """Even for a node that never ran, because its home is created with a journal."""
    for name, steps in (("young", 0), ("old", 2)):
        _, (home,) = found_network(tmp_path / name, 1, steps=2, shutdown_grace_s=0.1)
        if steps:
            uvloop.run(run_homes([home]))
        home.journal.unlink()
        for _ in range(2):
            with raises("journal.missing", JournalMissing, match=f"{home.journal}: there is none"):
                make(home)
            assert not home.journal.exists()


def flip(file):
    data = bytearray(file.read_bytes())
    data[-1] ^= 1
    file.write_bytes(data)


def test_each_damaged_file_is_logged_once_with_its_consequences(tmp_path):
    _, (home,) = found_network(tmp_path, 1, steps=6, checkpoint_every=2, shutdown_grace_s=0.1)
    uvloop.run(run_homes([home]))
    assert make(home)._log.of("file unusable") == []
    vectors = sorted(home.outbox.iterdir())
    assert len(vectors) == 4
    for file in (home.checkpoint, *vectors):
        flip(file)
    vectors = vectors[-OUTBOX_STEPS:]
    driver = make(home)
    driver.worker.proposals.recover()
    told = {said.pop("file"): said for said in driver._log.of("file unusable")}
    assert len(driver._log.of("file unusable")) == 1 + OUTBOX_STEPS
    assert told.keys() == {str(home.checkpoint), *map(str, vectors)}
    assert told[str(home.checkpoint)] == {
        "reason": "it is damaged: its checksum does not match",
        "instead": "go on with the first model, until an exchange brings that of the peers",
        "lost": "what this node learned since; nothing signed",
    }
    assert told[str(vectors[0])] == {
        "reason": "it is damaged: its checksum does not match",
        "instead": "compute this vector again, and say nothing in its slot if it comes out otherwise",
        "lost": "one vector of this node; nothing signed",
    }


def test_files_left_by_a_crash_are_not_reported_as_damaged(tmp_path):
    _, (home,) = found_network(tmp_path, 1, steps=4, shutdown_grace_s=0.1)
    uvloop.run(run_homes([home]))
    whole = home.journal.read_bytes()
    home.journal.write_bytes(whole + whole[:30])
    for file in (home.checkpoint, *home.outbox.iterdir(), home.journal):
        file.with_name(file.name + ".new").write_bytes(b"half of it")
    driver = make(home)
    assert [event for event, _ in driver._log.events] == ["run opened", "samples"]
    assert home.journal.read_bytes() == whole


def test_unreadable_checkpoint_is_rejected_with_a_remedy(tmp_path, monkeypatch):
    _, (home,) = found_network(tmp_path, 1, steps=4, shutdown_grace_s=0.1)
    home.checkpoint.write_bytes(b"x")
    opens = Path.open

    def forbidden(path, *given, **named):
        if path == home.checkpoint:
            raise PermissionError(errno.EACCES, "Permission denied")
        return opens(path, *given, **named)

    monkeypatch.setattr(Path, "open", forbidden)
    with raises("home.checkpoint-unreadable", match=f"{home.checkpoint}: Permission denied"):
        make(home)


def fill_disk(monkeypatch, file, after):
    """Fail every write and flush of this file after the first `after` calls."""
    require_linux()
    count = [0]
    for name in ("write", "fdatasync"):
        call = getattr(os, name)

        def full(fd, *data, call=call):
            if Path(f"/proc/self/fd/{fd}").readlink().is_relative_to(file):
                count[0] += 1
                if count[0] > after:
                    raise OSError(errno.ENOSPC, "No space left on device")
            return call(fd, *data)

        monkeypatch.setattr(os, name, full)


@pytest.mark.parametrize(
    ("name", "after"), [("journal", 0), ("journal", 1), ("recent", 2), ("outbox", 2), ("checkpoint", 1)]
)
def test_full_disk_stops_the_node_and_it_resumes_when_there_is_room(tmp_path, monkeypatch, name, after):
    _, (home,) = found_network(tmp_path, 1, steps=40, checkpoint_every=2, shutdown_grace_s=0.1)
    file = getattr(home, name)

    async def work():
        driver = make(home)
        signed, sign = [], driver._signer.sign
        driver._signer.sign = lambda claim: signed.append(claim.step) or sign(claim)
        with monkeypatch.context() as disk:
            fill_disk(disk, file if name != "checkpoint" else file.with_name(file.name + ".new"), after)
            with pytest.raises(DiskError, match=f"^{file}.*: No space left on device. Remedy: make room"):
                await asyncio.wait_for(driver.run(), RUN_S)
        assert signed[-1] < 10, "it did not go on"
        assert driver._log.of("node stops")
        again = make(home)
        assert [event for event, _ in again._log.events] == ["run opened", "samples"]
        assert again.core.engine.position.step <= signed[-1] + 1
        assert await asyncio.wait_for(again.run(), RUN_S)

    uvloop.run(work())


def test_full_disk_during_a_stop_is_raised_and_the_journal_is_closed(tmp_path, monkeypatch):
    _, (home, _) = found_network(tmp_path, 2, steps=40)

    async def work():
        driver = make(home)
        run = asyncio.create_task(driver.run())
        await until(home.admin.exists, "the start")
        with monkeypatch.context() as disk:
            fill_disk(disk, home.path, 0)
            driver.stop()
            with pytest.raises(DiskError, match=f"{home.path}.*: No space left on device"):
                await run
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(driver._signer._journal._fd)

    uvloop.run(work())
