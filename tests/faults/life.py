"""What a node does with its home between start and crash, and what must hold for everything that it ever sent."""

import secrets
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
import pytest

from p2pnode.arrays.vectors import Vector, digest_of
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.site.home import Home
from p2pnode.errors import DiskError, P2PNodeError
from p2pnode.protocols.header import FLOAT32, Header, PeerId, SigningRequest, Slot
from p2pnode.storage import recent_signatures
from p2pnode.storage.checkpoint import OUTBOX_STEPS, Checkpoint, Outbox, load_checkpoint, save_checkpoint
from p2pnode.storage.journal import Journal
from p2pnode.storage.signer import DurableSigner
from tests.faults.disk import Disk, Files, Machine

IDENTITY = NodeKey.of_seed(b"a node's whole life, many times!")
NETWORK, EARLIER_NETWORK = b"n" * 32, b"o" * 32
STEPS = 4
EARLIER = SigningRequest(STEPS, f"ready 1 {STEPS} 0 0", b"sent in the earlier network")
LENGTH = 2


class Broken(Exception):
    """A broken guarantee."""


@dataclass
class Ledger:
    """What peers saw of a node, over all its lives, and what it was told is durable.

    Args:
        sent: the one statement that it sent, by place.
        vectors: its own vectors whose headers it sent.
        floor: the highest step that a life was told is durable.
        put: the last step for which it began to store a vector in the outbox.
        saved: steps of the checkpoints that may exist: the last one that was saved, and those begun after it.
    """

    sent: dict[str, SigningRequest] = field(default_factory=dict)
    vectors: dict[Slot, bytes] = field(default_factory=dict)
    floor: int = 0
    put: int = 0
    saved: tuple[int | None, ...] = (None,)

    def copy(self) -> Ledger:
        return replace(self, sent=dict(self.sent), vectors=dict(self.vectors))

    def key(self) -> object:
        return tuple(sorted((p, c.statement) for p, c in self.sent.items())), self.floor, self.put, self.saved


class Life:
    """One process of the node, from its start."""

    def __init__(self, home: Home, ledger: Ledger) -> None:
        self.home = home
        self.ledger = ledger
        self.outbox = Outbox(home.outbox, NETWORK)
        self.signer = DurableSigner(IDENTITY, home.journal, NETWORK)
        self.kept = self.outbox.kept()
        self.checkpoint = load_checkpoint(home.checkpoint, NETWORK)

    def run(self) -> None:
        """Take all steps from the first, whatever an earlier life did in them."""
        for step in range(STEPS):
            self._propose(Slot(step))
            self._vouch(step)
            if step:
                self._save(step + 1)
            self._propose(Slot(step, 0, 1))
        self.outbox.flush()
        self.signer.close()

    def persist(self) -> None:
        """Run, and try to go on after a disk error: a node that does not halt must still not contradict itself."""
        try:
            self.run()
        except DiskError:
            for step in range(STEPS + 1):
                with suppress(P2PNodeError):
                    self._vouch(step)
            raise

    def contradict(self) -> None:
        """Try to contradict every statement that was sent, and make a new one."""
        self._send([replace(claim, statement=claim.statement + b"!") for claim in self.ledger.sent.values()])
        self._vouch(STEPS)
        if f"ready 1 {STEPS} 0 0" not in self.ledger.sent:
            raise Broken("it cannot go on")
        self.signer.close()
        earlier = DurableSigner(IDENTITY, self.home.journal, EARLIER_NETWORK)
        if earlier.reserve(replace(EARLIER, statement=b"!")):
            raise Broken("it contradicts an earlier network")
        earlier.close()

    def check(self) -> None:
        """Check that everything promised to be durable is there.

        Raises:
            Broken: if not.
        """
        ledger = self.ledger
        if self.signer.min_step < ledger.floor:
            raise Broken(f"the floor fell from {ledger.floor} to {self.signer.min_step}")
        for place, claim in ledger.sent.items():
            if claim.step >= self.signer.min_step and self.signer.reserved(place) != claim.statement:
                raise Broken(f"the statement for {place} is forgotten")
        for slot, sent in ledger.vectors.items():
            kept, needed = self.kept.get(slot), max(ledger.put - OUTBOX_STEPS + 1, self.signer.min_step)
            if slot.step >= needed and (kept is None or kept.tobytes() != sent):
                raise Broken(f"the node's own vector of {slot} cannot be sent again")
        step = None if self.checkpoint is None else self.checkpoint.step
        if step not in ledger.saved:
            raise Broken(f"the checkpoint is from step {step}, not one of {ledger.saved}")

    def _propose(self, slot: Slot) -> None:
        self.ledger.put = max(self.ledger.put, slot.step)
        vector = self.outbox.get(slot)
        if vector is None:
            vector = _vector(slot)
            self.outbox.put(slot, vector, digest_of(vector), durable=not self.signer.is_reserved(slot.step))
        if self._send([_header(PeerId(0), slot, vector).proposal()]):
            self.ledger.vectors[slot] = vector.tobytes()

    def _vouch(self, step: int, origin: int = 1) -> None:
        """Echo a peer's header, and send a message that is not signed."""
        echo = _header(PeerId(origin), Slot(step), _vector(Slot(step))).echo()
        self._send([echo], [SigningRequest(step, f"ready {origin} {step} 0 0", b"d" * 32)])

    def _send(self, signed: list[SigningRequest], unsigned: list[SigningRequest] | None = None) -> bool:
        """Sign, make durable, send: whether anything was sent."""
        sent = [claim for claim in signed if self.signer.sign(claim) is not None]
        sent += [claim for claim in unsigned or [] if self.signer.reserve(claim)]
        if self.signer.dirty:
            self.signer.flush()
        for claim in sent:
            if self.ledger.sent.setdefault(claim.slot_key, claim).statement != claim.statement:
                raise Broken(f"two statements left for {claim.slot_key}")
        return bool(sent)

    def _save(self, step: int) -> None:
        self.ledger.saved = (*self.ledger.saved, step)
        save_checkpoint(self.home.checkpoint, NETWORK, Checkpoint(step, {"model": _vector(Slot(step))}))
        self.ledger.saved = (step,)
        self._reserve(step)
        self.ledger.floor = max(self.ledger.floor, step - 1)

    def _reserve(self, step: int) -> None:
        """Reserve the next steps, and go on meanwhile in those that are reserved already."""
        journal = self.signer._journal

        def rewrite(records: list[bytes]) -> None:
            if self.signer.is_reserved(step):
                self._vouch(step, origin=2)
            Journal.rewrite(journal, records)

        journal.rewrite = rewrite
        self.signer.reserve_steps(min(step + 2, STEPS), step - 1)
        del journal.rewrite


def _vector(slot: Slot) -> Vector:
    return np.full(LENGTH, 10 * slot.step + slot.sub_round, np.float32)


def _header(origin: PeerId, slot: Slot, vector: Vector) -> Header:
    return Header(NETWORK, origin, slot, FLOAT32, LENGTH, digest_of(vector))


@dataclass(frozen=True)
class Moment:
    """A point at which a life may stop: before an operation on the disk, or at its end."""

    operation: str
    disk: Disk
    ledger: Ledger


class World:
    """Runs lives one after another, on disks under the folder `root`. `patch` undoes the changes to `os`."""

    def __init__(self, patch: pytest.MonkeyPatch, root: Path) -> None:
        self._machine = Machine(patch)
        patch.setattr(recent_signatures, "boot_id", lambda: b"%09d" % self._machine.disk.boot)
        patch.setattr(secrets, "token_bytes", bytes)  # else no two cases have the same files
        self.root = root

    def live(self, disk: Disk, ledger: Ledger, *acts: Callable[[Life], None]) -> None:
        """Start a life, and let it do these things."""
        self._machine.disk = disk
        try:
            life = Life(Home(self.root), ledger)
            for act in acts:
                act(life)
        finally:
            self._machine.disk = None
            disk.close_all()

    def moments(self, disk: Disk, ledger: Ledger, *acts: Callable[[Life], None]) -> list[Moment]:
        """Run a life, and return every moment at which it may stop."""
        seen: list[Moment] = []
        disk.before = lambda operation: seen.append(Moment(operation, disk.fork(), ledger.copy()))
        self.live(disk, ledger, *acts)
        return [*seen, Moment("end", disk.fork(), ledger.copy())]

    def new_disk(self) -> Disk:
        """The disk of a node that never ran in this network, but in an earlier one."""
        self.root.mkdir(exist_ok=True)
        journal = Home(self.root).journal
        journal.unlink(missing_ok=True)
        DurableSigner.begin(IDENTITY, journal)
        earlier = DurableSigner(IDENTITY, journal, EARLIER_NETWORK)
        earlier.reserve(EARLIER)
        earlier.flush()
        earlier.close()
        return Disk(self.root, {journal.name: journal.read_bytes()})

    def restart(self, files: Files, ledger: Ledger) -> None:
        """Restart twice from what a power cut left, and check that nothing is lost or contradicted."""
        disk, ledger = Disk(self.root, files), ledger.copy()
        self.live(disk, ledger, Life.check, Life.contradict)
        self.live(disk, ledger, Life.check)
