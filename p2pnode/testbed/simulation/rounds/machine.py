"""The disk and the replica of a simulated node in rounds."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from hashlib import sha256
from random import Random
from typing import Any

import numpy as np

from p2pnode.masking.scheme import NoisyScheme
from p2pnode.node.rounds.masked.updates import MaskedUpdates
from p2pnode.node.rounds.replica import Payload
from p2pnode.protocols.header import STEP_MAX, Digest, PeerId, Signature, SigningRequest, Slot
from p2pnode.protocols.reconfiguration import Memory
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.storage.round_log import Forgotten, Record
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.process import Disk
from p2pnode.updates.payload import Claim, UpdateFormat

STATE_BYTES = sha256().digest_size


class PowerCut(Exception):
    """Ends a batch between the flush of the log and that of the journal."""


class SimulatedLog:
    """A `RoundLog` in memory. A restart loses what was not flushed.

    Attributes:
        has_dropped: tells whether a real log would have deleted a round for room.
    """

    def __init__(self) -> None:
        self.has_dropped: Callable[[Slot], bool] | None = None
        self.forgotten = 0
        self._released = Slot(0)
        self.durable: dict[tuple[Slot, Digest], Payload] = {}
        self._records: list[Record] = []
        self._unwritten: list[Record] = []

    @property
    def dirty(self) -> bool:
        return bool(self._unwritten)

    def recover(self) -> Iterator[Record]:
        self._unwritten = []
        return iter(self._records)

    def add(self, record: Record) -> None:
        self._unwritten.append(record)

    def flush(self) -> None:
        self.durable |= {(one.slot, one.digest): one.data for one in self._unwritten}
        self._records += self._unwritten
        self._unwritten = []

    def read(self, slot: Slot, digest: Digest) -> Payload:
        if self.has_dropped is not None and self.has_dropped(slot):
            raise Forgotten(slot)
        unwritten = [one.data for one in self._unwritten if (one.slot, one.digest) == (slot, digest)]
        if not unwritten and (slot, digest) not in self.durable:
            raise Forgotten(slot)
        return unwritten[0] if unwritten else self.durable[slot, digest]

    def flushed(self, slot: Slot, kind: int) -> list[Payload]:
        return [one.data for one in self._records if (one.slot, one.kind) == (slot, kind)]

    def go_back_to(self, backup: SimulatedLog) -> None:
        self.durable, self._records, self._unwritten = dict(backup.durable), list(backup._records), []
        self.forgotten = backup.forgotten

    def is_in_memory(self, slot: Slot, digest: Digest) -> bool:
        return slot >= self._released

    def release(self, before: Slot) -> None:
        self._released = before

    def forget(self, step: int) -> None:
        self.forgotten = max(self.forgotten, step)
        self._records = [one for one in self._records if one.slot.step >= step]
        self.durable = {(one.slot, one.digest): one.data for one in self._records}


class RoundDisk(Disk):
    """A `DurableSigner` in memory, without reserved steps, and the other files of a node.

    Every crash loses all that was not flushed, as a power cut does.

    Attributes:
        is_failing: whether the power fails before the next flush of the journal.
    """

    def __init__(self, sign: Callable[[bytes], Signature]) -> None:
        super().__init__(sign)
        self.log = SimulatedLog()
        self.unsigned = 0
        """The first step without a signature."""
        self.change_memory: Memory | None = None
        self.fallback: tuple[Slot, Any] | None = None
        self.is_failing = False

    @property
    def dirty(self) -> bool:
        return bool(self._pending)

    @property
    def signatures(self) -> int:
        """The number of durable signatures that exclude others."""
        return len(self._durable)

    def backup(self) -> RoundDisk:
        """Returns a copy of all that is durable."""
        backup = RoundDisk(self.sign_anything)
        backup.go_back_to(self)
        return backup

    def go_back_to(self, backup: RoundDisk) -> None:
        """Replace the journal of signatures, the log, the checkpoint, the proofs and the votes on a change."""
        self._durable, self._pending = dict(backup._durable), {}
        self._min_step, self.unsigned = backup._min_step, backup.unsigned
        self.log.go_back_to(backup.log)
        self.checkpoint, self.evidence = backup.checkpoint, dict(backup.evidence)
        self.change_memory, self.fallback = backup.change_memory, backup.fallback

    def reserve(self, claim: SigningRequest) -> bool:
        if not claim.exclusive:
            return claim.step >= self._min_step
        if claim.step != STEP_MAX:  # votes on a change belong to no step
            self.unsigned = max(self.unsigned, claim.step + 1)
        return super().reserve(claim)

    def flush(self) -> None:
        if self.is_failing:
            raise PowerCut
        if self.dirty and self.log.dirty:
            raise Violation("durability", "a signature reaches the disk before the records that it is about")
        super().flush()

    def cut_power(self) -> None:
        self._pending = {}
        self.forget_batches()

    def forget(self, step: int) -> None:
        self.check_floor()
        self._min_step = max(self._min_step, step)

    def check_floor(self) -> None:
        """Checks that the log still has the votes of all rounds in which the journal lets the node sign."""
        if self.log.forgotten > self._min_step:
            raise Violation("durability", "a node deletes the votes of rounds in which it may still sign")


class SimulatedFallback:
    """A `Fallback` on a simulated disk."""

    def __init__(self, disk: RoundDisk) -> None:
        self._disk = disk

    @property
    def slot(self) -> Slot | None:
        return None if self._disk.fallback is None else self._disk.fallback[0]

    def keep(self, saved: Slot) -> None:
        self._disk.fallback = saved, self._disk.checkpoint

    def release(self) -> Callable[[], None]:
        self._disk.fallback = None
        return lambda: None

    def restore(self) -> None:
        if self._disk.fallback is not None:
            (_, self._disk.checkpoint), self._disk.fallback = self._disk.fallback, None


class HashReplica:
    """A replica whose state is the hash of all updates so far. So any two histories give different states.

    Args:
        first: its position without a checkpoint.
        random: draws its updates, other ones after each restart.
        errs_in: a round whose result it computes wrongly, as with faulty hardware.
        masked: replaces the `form`. Its bound stays 0. With shared noise, some updates are idle, and some too long.
    """

    is_all_common = True

    def __init__(
        self,
        plan: Plan,
        form: UpdateFormat,
        disk: Disk,
        first: Slot,
        random: Random,
        errs_in: Slot | None,
        masked: MaskedUpdates | None = None,
    ) -> None:
        self.plan = plan
        self.masked = masked
        start: tuple[Slot, bytes] = (first, b"\1" * STATE_BYTES) if disk.checkpoint is None else disk.checkpoint[1]
        self.position, self._state = start
        self.saved: Slot = self.position
        self._format = form
        self._disk = disk
        self._random = random
        self.error: Callable[[Slot], bytes] = lambda slot: b"error" * (slot == errs_in)
        """Returns what goes into the result of a round beside the updates. It is empty if the result is right."""

    def is_valid(self, slot: Slot, update: Payload) -> bool:
        return slot.exchange != TRAINING or (self.masked or self._format).is_valid(update)

    def propose(self, slot: Slot, hurry: Callable[[], bool], out: Payload | None = None) -> Payload:
        assert slot == self.position
        if slot.exchange != TRAINING:
            return np.frombuffer(self._random.randbytes(self.plan.update_bytes[slot.exchange]), np.uint8)
        vector = np.array([self._random.random() for _ in range(self._format.length)], np.float32)
        if self.masked is not None:
            steps = self._random.choice((0, 1, 1, 9)) if isinstance(self.masked.member.scheme, NoisyScheme) else 1
            return self.masked.take(slot.step, vector * np.float32(steps), Claim(steps))
        return self._format.encode(vector, Claim())

    def apply(self, slot: Slot, updates: Mapping[PeerId, Payload], trains_next: bool = False) -> None:
        assert slot == self.position
        parts = [b"%d %b" % (origin, update.tobytes()) for origin, update in updates.items()]
        self._state = sha256(b"".join([self._state, *parts, self.error(slot)])).digest()
        self.position = self.plan.after(slot)
        if self._random.random() < 0.25:
            self.save()

    def state(self) -> Sequence[Payload]:
        return [np.frombuffer(self._state, np.uint8)]

    def adopt(self, slot: Slot, state: Payload) -> None:
        self.position, self._state = slot, state.tobytes()

    def save(self) -> None:
        self.saved = self.position
        self._disk.checkpoint = self.position.step, (self.position, self._state)

    def model_digest(self) -> Digest:
        return bytes(self._state)
