"""Crashes the signers of a few members again and again, and looks for two statements in one slot.

There are no vectors, links or protocols, only what a node writes before it speaks: its journal, its reserved steps, and
its signatures for these. Each disk may keep any part of what it was not told to synchronise, in any order. Each life
says something new about the steps of earlier ones, as a node does that computes its vectors again.

`scripts/soak storage` runs this module: --help
"""

import argparse
import secrets
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import pytest

from p2pnode.protocols.header import Signature, SigningRequest
from p2pnode.protocols.steps.meeting import RESERVED_STEPS_MAX
from p2pnode.protocols.steps.reserved_steps import ReservedSteps
from p2pnode.storage import recent_signatures
from p2pnode.storage.signer import DurableSigner
from tests.faults.disk import Disk, Machine
from tests.faults.life import Broken

MEMBERS = 4
NETWORK = b"n" * 32

STEPS_MAX = 2
"""Between two crashes."""

OPERATIONS_MAX = 43
"""A crash comes before one of so many operations on the disk; a restart takes 23, a step 3 or more."""

BACK = (0, 1, 1, 5)
"""A restarted node begins one of so many steps before the others: its last checkpoint may be older than they are."""

KEEPS = 3
"""Steps that the journal remembers. Older ones get no signature any more."""

REPORT_S = 10.0


class Crash(BaseException):
    """The process, or the whole machine, stops before an operation on its disk."""


class Key:
    """Signs nothing: peers would only see that the signature is valid."""

    public_key = bytes(32)

    def sign(self, statement: bytes) -> Signature:
        return statement


class Member:
    """One member over all its lives."""

    def __init__(self, machine: Machine, root: Path, random: Random) -> None:
        self._machine, self.random = machine, random
        self._path = root / "signatures.journal"
        self.sent: dict[str, tuple[int, bytes]] = {}
        """The statement that peers heard, and its step, by slot key."""
        self.signer: DurableSigner | None = None
        self.crash_in = 0
        """Operations until the crash."""
        self._reserving = False
        root.mkdir()
        DurableSigner.begin(Key(), self._path)
        self.disk = Disk(root, {self._path.name: self._path.read_bytes()})

    @contextmanager
    def awake(self) -> Iterator[None]:
        """Its operations go to its own disk, and may crash."""
        self._machine.disk, self.disk.before = self.disk, self._operation
        try:
            yield
        finally:
            self._machine.disk = None

    def start(self, step: int, now: float) -> None:
        self.signer = DurableSigner(Key(), self._path, NETWORK)
        self._reserved = ReservedSteps(step, sys.maxsize, now)
        if self.signer.min_step > step + max(BACK) + RESERVED_STEPS_MAX:
            raise Broken(f"it may not sign before step {self.signer.min_step}, and is in step {step}")

    def take(self, step: int, now: float) -> bool:
        """Take a step. Whether it signed anything."""
        self._step = step
        spoke = self._speak(step, "proposal", "ready")
        until = self._reserved.next(step, now)
        if until is not None:
            self._reserving = True
            self.signer.reserve_steps(until, step - KEEPS)
            self._reserving = False
        return self._speak(step, "echo") or spoke

    def stop(self, power_cut: bool) -> None:
        """End the process. A power cut leaves a part of what was not synchronised."""
        self.disk.close_all()
        self._reserving = False
        self.signer = None
        if power_cut:
            self.disk = Disk(self.disk.root, self.disk.after_power_cut(self.random))

    def _operation(self, operation: str) -> None:
        if self.crash_in == 0:
            raise Crash
        self.crash_in -= 1
        if self._reserving and self.random.random() < 0.3 and not self.signer._lock.locked():
            self._reserving = False  # the node signs on while another thread reserves steps
            if self.signer.is_reserved(self._step):
                self._speak(self._step, "echo")
            self._reserving = True

    def _speak(self, step: int, *kinds: str) -> bool:
        """Sign one statement of each kind, make them durable where that is needed, and send them.

        The node says the same again if it has it, and else something new.
        """
        signed = []
        for slot_key in (f"{kind} {step}" for kind in kinds):
            known = self.signer.reserved(slot_key) if self.random.random() < 0.5 else None
            claim = SigningRequest(step, slot_key, known or self.random.randbytes(32))
            if self.signer.sign(claim) is not None:
                signed.append(claim)
        if self.signer.dirty:
            self.signer.flush()
        for claim in signed:
            _, before = self.sent.setdefault(claim.slot_key, (step, claim.statement))
            if before != claim.statement:
                raise Broken(f"two statements left for {claim.slot_key}")
        return bool(signed)


def crash(crashes: int, seed: int, root: Path, patch: pytest.MonkeyPatch) -> Iterator[Counter[str]]:
    """Crash so often, and yield after each round how often what happened.

    Raises:
        Broken: if a member signed two statements for one slot, or may not sign for too many steps.
        JournalError: if a member cannot start again.
    """
    random, machine = Random(seed), Machine(patch)
    patch.setattr(recent_signatures, "boot_id", lambda: b"%d" % machine.disk.boot)
    patch.setattr(secrets, "token_bytes", random.randbytes)
    members = [Member(machine, root / str(number), random) for number in range(MEMBERS)]
    happened, step, now = Counter[str](), 0, 0.0
    while happened["crashes"] < crashes:
        doomed = random.sample(members, random.choice((1, random.randint(1, MEMBERS), MEMBERS)))
        power_cut = random.random() < 0.5
        happened[f"{'power cuts' if power_cut else 'kills'} of {'all' if len(doomed) == MEMBERS else 'some'}"] += 1
        for member in members:
            member.crash_in = random.randrange(OPERATIONS_MAX) if member in doomed else -1
        pace = random.choice((0.01, 3.0))  # slow steps reserve nothing
        for _ in range(random.randint(1, STEPS_MAX)):
            step, now = step + 1, now + pace
            spoke = [_live(member, step, now) for member in members]
            if not any(spoke) and all(member.signer for member in members):  # all skip to where one may speak
                step = max(step, min(member.signer.min_step for member in members))
        for member in doomed:
            member.stop(power_cut)
        happened["crashes"] += len(doomed)
        for member in members:
            member.sent = {key: sent for key, sent in member.sent.items() if sent[0] >= step - 2 * KEEPS}
        yield happened


def _live(member: Member, step: int, now: float) -> bool:
    """Take a step, first those that a restarted member repeats. Nothing after its crash."""
    if member.crash_in == 0:
        return False
    try:
        with member.awake():
            first = step
            if member.signer is None:
                first = max(0, step - member.random.choice(BACK))
                member.start(first, now)
            return [member.take(one, now) for one in range(first, step + 1)][-1]
    except Crash:
        return False


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/soak storage", description=__doc__.partition("\n")[0])
    parser.add_argument("--crashes", type=int, default=100_000, help="how many (default: 100000)")
    parser.add_argument("--seed", type=int, default=0, help="of the faults (default: 0)")
    options = parser.parse_args()
    began = reported = time.monotonic()
    with TemporaryDirectory(prefix="p2pnode-") as folder, pytest.MonkeyPatch.context() as patch:
        for happened in crash(options.crashes, options.seed, Path(folder), patch):
            now = time.monotonic()
            if now - reported > REPORT_S or happened["crashes"] >= options.crashes:
                reported = now
                print(f"{now - began:.0f} s, {happened['crashes'] / (now - began):.0f} crashes/s: {dict(happened)}")
    print("no slot was signed twice")


if __name__ == "__main__":
    main()
