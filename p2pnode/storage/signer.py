"""Signs at most one statement for each slot key of a network, over any crash.

Before a signature is sent, the disk must know of it. There are two ways:

* **Reserved steps.** Some seconds ahead, the node makes durable that it may have signed anything for steps before a
  certain one (`reserve_steps`). For these it signs without a wait, and writes the statements to a file that nobody
  flushes. A killed process finds them all there. After a power cut, the signer signs nothing new for reserved steps.
* **Other steps.** `flush` makes every statement durable. The runtime calls it before it sends anything.

A home may serve one network after another. The journal names the network before the records of it, and keeps one record
of each earlier network: the first step in which its signer may sign if the home returns there. Of a paused network it
keeps the statements, too: members that all stopped within a round must repeat them to finish it.

Statements of the step `STEP_MAX` are about a network as a whole, such as votes on its end. They count for no step, and
the journal forgets none.
"""

import re
import secrets
import struct
import threading
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from p2pnode.config.identity.batch_signatures import sign_batch
from p2pnode.config.identity.keys import NodeKey
from p2pnode.errors import ConfigError, DiskError, JournalCorrupt, JournalError
from p2pnode.protocols.header import NETWORK_BYTES, STEP_MAX, Signature, SigningRequest
from p2pnode.storage.journal import Journal, lost_signatures, read_records
from p2pnode.storage.recent_signatures import TOKEN_BYTES, RecentSignatures, read_recent, release_recent
from p2pnode.system.formats import JOURNAL

_SIGNED = struct.Struct(">BQH")
_FLOOR = struct.Struct(">BQ")
_FLOOR_MAX = 2**64 - 1
_RESERVED = struct.Struct(f">BQ{TOKEN_BYTES}s")
_TAG_SIGNED, _TAG_FLOOR, _TAG_KEY, _TAG_NETWORK, _TAG_RESERVED = 1, 2, 3, 4, 5

_NETWORK_OF_STATEMENT = re.compile(b"p2pnode/(?:proposal|echo)/v1\0(.{%d})" % NETWORK_BYTES, re.DOTALL)

RECENT_SUFFIX = ".recent"
"""Of the file beside the journal that has the signatures for reserved steps."""


class DurableSigner:
    """A `p2pnode.protocols.header.Signer` for one network, with a journal on disk, which `begin` made.

    Raises:
        JournalMissing: if there is no journal: the key may have signed anything.
        JournalCorrupt: if the journal is damaged.
        ConfigError: if it belongs to another key, or a later release wrote it.
        DiskError: if it cannot be read or written.
    """

    def __init__(self, identity: NodeKey, path: Path, network: bytes) -> None:
        self._identity = identity
        self._network = network
        self.paused: Collection[bytes] = ()
        """Other networks that the home may resume."""
        self._other_floors: dict[bytes, int] = {}
        """For each other network, the first step without a signature."""
        self._other_votes: dict[bytes, list[bytes]] = {}
        """For each other network, the records of statements about it as a whole."""
        self._other_steps: dict[bytes, list[bytes]] = {}
        """For other networks, the records of floors and of statements in steps, until these are forgotten."""
        self._signed: dict[str, tuple[int, bytes]] = {}
        self._batched: dict[bytes, Signature] = {}
        self.min_step = 0
        """The signer signs nothing new for steps before this one."""
        self.reserved_until = 0
        """Signatures for steps before this one need no flush."""
        self._unwritten: list[bytes] = []
        """Records for other steps that `flush` has not written."""
        self._token = secrets.token_bytes(TOKEN_BYTES)
        self._recent: RecentSignatures | None = None
        self._since: list[bytes] = []
        """Records for reserved steps since the last `reserve_steps`."""
        self._lock = threading.Lock()
        self._recent_path = path.with_suffix(RECENT_SUFFIX)
        self._journal = Journal(path)
        self._check_key(path)
        try:
            replayed = _Replay(self._journal.records[1:], path, network)
        except JournalCorrupt:
            self._journal.close()
            raise
        self._load(replayed)
        if replayed.token is not None:
            self._journal.rewrite(self._records())
            release_recent(replayed.token)

    @staticmethod
    def begin(identity: NodeKey, path: Path) -> None:
        """Make the journal of a new key. A starting node never makes one, so that it notices a lost journal.

        Raises:
            ConfigError: if there is a journal already.
        """
        if path.exists():
            raise ConfigError(
                f"{path}: exists", remedy="choose another folder; a journal is never overwritten", code="journal.exists"
            )
        Journal.make(path, [_key(identity)])

    @property
    def dirty(self) -> bool:
        """Whether `flush` must be called before anything is sent."""
        return bool(self._unwritten)

    def is_reserved(self, step: int) -> bool:
        """Whether signatures for this step need no flush."""
        return step < self.reserved_until

    @property
    def unsigned_steps(self) -> dict[bytes, int]:
        """For each network in which the key signed anything, the first step for which it signed nothing yet."""
        return _Replay(list(self._records())[1:], self._journal.path).unsigned_steps

    @property
    def slot_keys(self) -> list[str]:
        """The keys for which `reserved` returns a statement."""
        return list(self._signed)

    def sign(self, claim: SigningRequest) -> Signature | None:
        """The signature, a batch signature if `sign_batch` made one; None if `reserve` fails."""
        if not self.reserve(claim):
            return None
        return self._batched.get(claim.statement) or self._identity.sign(claim.statement)

    def sign_batch(self, claims: Iterable[SigningRequest]) -> None:
        """Sign all claims that `reserve` accepts with batch signatures, for `sign` to return until the next call.

        This commits the node to all of them, whether or not `sign` is called.
        """
        statements = [claim.statement for claim in claims if self.reserve(claim)]
        self._batched = sign_batch(self._identity.sign, statements)

    def reserve(self, claim: SigningRequest) -> bool:
        """Commit to a statement. False if its slot key has another one, or had one that the journal forgot."""
        with self._lock:
            known = self._signed.get(claim.slot_key)
            if known is not None or claim.step < self.min_step:
                return known is not None and known[1] == claim.statement
            if not claim.exclusive:
                return True
            record = _signed(claim.step, claim.slot_key, claim.statement)
            if self._recent is not None and self.is_reserved(claim.step):
                self._recent.append(record)
                self._since.append(record)
            else:
                self._unwritten.append(record)
            self._signed[claim.slot_key] = (claim.step, claim.statement)
            return True

    def reserved(self, slot_key: str) -> bytes | None:
        """The statement to which the node is committed for this slot key, unless the journal forgot it."""
        known = self._signed.get(slot_key)
        return known[1] if known is not None else None

    def flush(self) -> None:
        """Make all commitments for steps that are not reserved durable."""
        if self._unwritten:
            self._journal.append([_network(self._network), *self._unwritten])
            self._unwritten = []

    def reserve_steps(self, until: int, forget_before: int = 0) -> None:
        """Reserve all steps before `until`. Sign nothing new for steps before `forget_before`, and forget these.

        It waits for the disk, and another thread may sign meanwhile, but not `flush`.
        """
        with self._lock:
            self._raise_floor(forget_before)
            recent = self._recent = self._recent or RecentSignatures(self._recent_path, self._token)
            until = max(until, self.reserved_until)
            records = [*self._flushed_records(), _RESERVED.pack(_TAG_RESERVED, until, self._token)]
            self._since = []
        self._journal.rewrite(records)
        with self._lock:
            recent.restart(self._since)
            self.reserved_until = until

    def forget(self, before: int) -> None:
        """Sign nothing new for steps before this one, and forget them. For a signer that reserves no steps.

        It waits for the disk, and another thread may sign meanwhile, but not `flush`.
        """
        assert self._recent is None
        with self._lock:
            self._raise_floor(before)
            records = self._flushed_records()
        self._journal.rewrite(records)

    def close(self) -> None:
        """Give back the reserved steps, if the disk works, so that the next start can sign for them."""
        if self._recent is not None:
            self._recent.close()
            with suppress(DiskError, JournalError):
                self._journal.rewrite(self._flushed_records())
                self._recent_path.unlink(missing_ok=True)
                release_recent(self._token)
        self._journal.close()

    def _raise_floor(self, step: int) -> None:
        """Refuse and forget the steps before this one. The caller holds the lock."""
        self.min_step = max(self.min_step, step)
        self._signed = {slot_key: entry for slot_key, entry in self._signed.items() if entry[0] >= self.min_step}
        self._other_steps = {network: kept for network, kept in self._other_steps.items() if network in self.paused}

    def _flushed_records(self) -> list[bytes]:
        """The records that a rewrite stores. The others wait for `flush`: their votes may not be durable yet."""
        unflushed = set(self._unwritten)
        return [record for record in self._records() if record not in unflushed]

    def _records(self) -> Iterator[bytes]:
        """All that the journal must know."""
        yield _key(self._identity)
        floors = {**dict.fromkeys(self._other_votes, 0), **self._other_floors, self._network: self.min_step}
        for network, floor in floors.items():
            yield _network(network)
            if network in self._other_steps:
                yield from self._other_steps[network]
            elif floor:
                yield _FLOOR.pack(_TAG_FLOOR, floor)
            yield from self._other_votes.get(network, ())
        for slot_key, (step, statement) in self._signed.items():
            yield _signed(step, slot_key, statement)

    def _check_key(self, path: Path) -> None:
        first = self._journal.records[0] if self._journal.records else b""
        if first == _key(self._identity):
            return
        self._journal.close()
        JOURNAL.refuse_newer_mark(first, path)
        if first[:1] == bytes([_TAG_KEY]):
            raise ConfigError(
                f"{path}: the journal of another key", remedy="restore the one of this key", code="journal.other-key"
            )
        raise lost_signatures(JournalCorrupt, f"{path}: its beginning is lost")

    def _load(self, replayed: "_Replay") -> None:
        self._other_floors = {one: step for one, step in replayed.unsigned_steps.items() if one != self._network}
        for network, record, step, slot_key, statement in replayed.entries:
            if network != self._network:
                is_vote = slot_key is not None and step == STEP_MAX
                (self._other_votes if is_vote else self._other_steps).setdefault(network, []).append(record)
            elif slot_key is None:
                self.min_step = max(self.min_step, step)
            else:
                self._signed[slot_key] = (step, statement)


class _Entry(NamedTuple):
    """The record of a statement, or of a floor, which has no slot key."""

    network: bytes
    record: bytes
    step: int
    slot_key: str | None = None
    statement: bytes = b""


class _Replay:
    """What a journal's records after the key say, with those that a killed process left. It changes no file.

    Args:
        network: as in `_migrated`; empty if the reader has none.

    Attributes:
        unsigned_steps: as of `DurableSigner`.
        networks: those with any record, the latest one last.
        token: of the reservation of a process that did not end in good order.

    Raises:
        JournalCorrupt: if a record is invalid.
    """

    def __init__(self, records: list[bytes], path: Path, network: bytes = b"") -> None:
        self.entries: list[_Entry] = []
        self.unsigned_steps: dict[bytes, int] = {}
        self.networks: dict[bytes, None] = {}
        self.token: bytes | None = None
        self._network, self._reserved_until = network, 0
        try:
            for record in _migrated(records, network):
                self._read(record)
            if self.token is not None:
                left = read_recent(path.with_suffix(RECENT_SUFFIX), self.token)
                # After a power cut, a floor forbids the reserved steps.
                for record in [_FLOOR.pack(_TAG_FLOOR, self._reserved_until)] if left is None else left:
                    self._read(record)
        except (ValueError, struct.error) as error:
            raise lost_signatures(JournalCorrupt, f"{path}: it has an invalid record") from error

    def _read(self, record: bytes) -> None:
        tag = int.from_bytes(record[:1])
        if tag == _TAG_NETWORK and (len(record) == 1 + NETWORK_BYTES or record[1:] == self._network):
            self._network = record[1:]
            return
        self.networks[self._network] = self.networks.pop(self._network, None)
        if tag == _TAG_RESERVED:
            _, self._reserved_until, self.token = _RESERVED.unpack(record)
            return
        if tag == _TAG_FLOOR:
            entry = _Entry(self._network, record, unsigned := _FLOOR.unpack(record)[1])
        else:
            _, step, length = _SIGNED.unpack_from(record)
            if tag != _TAG_SIGNED or (end := _SIGNED.size + length) > len(record):
                raise ValueError(record)
            entry = _Entry(self._network, record, step, record[_SIGNED.size : end].decode(), record[end:])
            unsigned = 0 if step == STEP_MAX else min(step + 1, _FLOOR_MAX)
        self.entries.append(entry)
        if unsigned > self.unsigned_steps.get(self._network, 0):
            self.unsigned_steps[self._network] = unsigned


def signed_networks(path: Path) -> list[bytes]:
    """The networks in which a journal's key may have signed, the latest one last. It changes nothing.

    A journal that cannot be read names none; no signer opens it.
    """
    try:
        return [network for network in _Replay(read_records(path)[1:], path).networks if network]
    except (DiskError, JournalError):
        return []


def signed_steps(path: Path) -> tuple[bytes, dict[bytes, int]]:
    """A journal's public key, and the `unsigned_steps` that a signer would have. It changes nothing.

    Raises:
        As `DurableSigner`, if the journal is missing or damaged, or a later release wrote it.
    """
    first, *records = read_records(path) or [b""]
    JOURNAL.refuse_newer_mark(first, path)
    return first[1:], _Replay(records, path).unsigned_steps


def _migrated(records: list[bytes], network: bytes) -> list[bytes]:
    """The records in format 2. Format 1 named no network, and its records held in any.

    Now they hold in each network that their statements name, whatever genesis the home has by now; without a statement,
    in the present one. The next rewrite stores that.
    """
    unnamed = list(takewhile(lambda record: record[:1] != bytes([_TAG_NETWORK]), records))
    networks = {found[1] for record in unnamed if (found := _NETWORK_OF_STATEMENT.search(record))} or {network}
    return [record for one in sorted(networks) for record in (_network(one), *unnamed)] + records[len(unnamed) :]


def _key(identity: NodeKey) -> bytes:
    return bytes([_TAG_KEY]) + identity.public_key


def _network(network: bytes) -> bytes:
    return bytes([_TAG_NETWORK]) + network


def _signed(step: int, slot_key: str, statement: bytes) -> bytes:
    name = slot_key.encode()
    return _SIGNED.pack(_TAG_SIGNED, step, len(name)) + name + statement
