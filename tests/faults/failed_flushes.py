"""Lets a node's disk fail in life after life, and checks that the node never loses what it has relied on.

A node relies on what it has flushed, and on everything that its start has found in the journal, the log of rounds and
the outbox. A life ends at one failed operation, which may be one of its start. The next life begins at once, or after
the system has dropped its cache, or after a power cut.
"""

import errno
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random

import numpy as np
import pytest

from p2pnode.arrays.vectors import digest_of
from p2pnode.config.site.home import Home
from p2pnode.errors import DiskError
from p2pnode.protocols.header import SigningRequest, Slot
from p2pnode.storage.checkpoint import Outbox
from p2pnode.storage.round_log import Record, RoundLog
from p2pnode.storage.signer import DurableSigner
from tests.faults.disk import Disk, Machine
from tests.faults.life import Broken
from tests.faults.random_crashes import NETWORK, Key

SEEDS = 25
"""The tests try this many seeds."""

LIVES = 6

STEPS = 2
"""A life takes at most this many steps."""


def search(seeds: range, root: Path, patch: pytest.MonkeyPatch) -> Counter[str]:
    """Runs the lives of one node for each seed, and returns how often each kind of operation has failed.

    Raises:
        Broken: if a start lacks something on which an earlier life has relied.
        JournalError: if the node cannot start again.
    """
    machine, home, happened = Machine(patch), Home(root), Counter[str]()
    DurableSigner.begin(Key(), home.journal)
    new = {home.journal.name: home.journal.read_bytes()}
    for seed in seeds:
        random, disk, relied = Random(seed), Disk(root, new), set()
        for life in range(LIVES):
            machine.disk, disk.before = disk, _failing(random, happened)
            with suppress(DiskError):
                _live(home, range(life * STEPS, (life + 1) * STEPS), relied, seed)
            machine.disk = None
            disk.close_all()
            disk = _afterwards(disk, random)
        _live(home, range(0), relied, seed)
    return happened


def _live(home: Home, steps: range, relied: set[tuple[str, int]], seed: int) -> None:
    """Starts a node, checks what it finds against `relied`, and takes these steps. It adds to `relied` as it goes."""
    outbox, log = Outbox(home.outbox, NETWORK, steps=LIVES * STEPS), RoundLog(home.rounds, NETWORK)
    found = {("record", record.slot.step) for record in log.recover()}
    found |= {("vector", step) for step in range(outbox.next_step) if outbox.get(Slot(step)) is not None}
    signer = DurableSigner(Key(), home.journal, NETWORK)
    found |= {("statement", int(slot_key)) for slot_key in signer.slot_keys}
    if lost := relied - found:
        raise Broken("seed {}: it has lost a {} of step {}".format(seed, *min(lost)))
    relied |= found
    for step in steps:
        vector = np.full(40, 1 + step, np.float32)
        log.add(Record(1, Slot(step), digest_of(vector), vector.view(np.uint8)))
        log.flush()
        relied.add(("record", step))
        signer.sign(SigningRequest(step, str(step), b"statement"))
        signer.flush()
        relied.add(("statement", step))
        outbox.put(Slot(step), vector, digest_of(vector), durable=False)
        outbox.flush()
        relied.add(("vector", step))
    signer.close()


def _failing(random: Random, happened: Counter[str]) -> Callable[[str], None]:
    """Returns a function for `Disk.before` that lets random operations fail, and flushes of files most often."""

    def before(operation: str) -> None:
        if random.random() < (0.12 if operation == "fsync" else 0.02):
            happened[f"failed {operation}"] += 1
            raise OSError(errno.EIO if "fsync" in operation else errno.ENOSPC, "the disk fails")

    return before


def _afterwards(disk: Disk, random: Random) -> Disk:
    """Returns the disk as the next life finds it."""
    event = random.choice(("restart", "restart", "eviction", "power cut"))
    if event == "power cut":
        return Disk(disk.root, disk.after_power_cut(random))
    if event == "eviction":
        for inode in filter(None, disk.names.values()):
            inode.evict()
    return disk.restore()
