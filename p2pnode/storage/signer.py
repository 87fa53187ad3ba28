"""The signer keeps a node from equivocating: it never signs two different statements for one slot key of a network.

A statement is a byte string such as a proposal, an echo or a vote. Its slot key names its kind and the broadcast that
it belongs to. Two different statements for one slot key would prove the node Byzantine. The guarantee must hold over
any crash, so the journal on disk must account for a signature before the node sends it. There are two ways to do that:

* **Reserved steps.** Some seconds ahead, the node records durably that it may have signed anything for the steps
  before a certain one (`reserve_steps`). For these steps it signs without waiting for the disk, and writes the
  statements to a file that is never flushed. After a killed process, the next one finds them all there. After a power
  cut, the signer signs nothing new for the reserved steps.
* **Other steps.** `flush` makes every statement durable. The runtime calls it before it sends anything.

A *floor* is a step before which the signer signs nothing new. It lets the journal forget the earlier statements.

A home may serve one network after another. In the journal, the hash of a network precedes the records of that network.
For each earlier network the journal keeps a floor, which applies if the home returns there. For a paused network it
also keeps the statements, because members that all stopped within a round must repeat them to finish the round.

Statements with the step `STEP_MAX` are about a network as a whole, such as votes on its end. They belong to no step,
and the journal never forgets them.
"""

import os
import secrets
import struct
import threading
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from p2pnode.config.identity.batch_signatures import sign_batch
from p2pnode.config.identity.keys import NodeKey
from p2pnode.errors import ConfigError, DiskError, JournalCorrupt, JournalError, disk_errors
from p2pnode.legacy.formats import JOURNAL
from p2pnode.legacy.journal import with_networks
from p2pnode.protocols.header import NETWORK_BYTES, STEP_MAX, Signature, SigningRequest
from p2pnode.storage.journal import Journal, lost_signatures, read_records
from p2pnode.storage.recent_signatures import TOKEN_BYTES, RecentSignatures, read_recent, release_recent
from p2pnode.system.files import exists

_SIGNED = struct.Struct(">BQH")
"""The record of a statement begins with its tag, the step, and the slot key's length. Slot key and statement follow."""
_FLOOR = struct.Struct(">BQ")
"""The record of a floor holds its tag, and the step before which the signer signs nothing new."""
_FLOOR_MAX = 2**64 - 1
_RESERVED = struct.Struct(f">BQ{TOKEN_BYTES}s")
"""The record of a reservation holds its tag, the first step that is not reserved, and the token of the unflushed file
in which the process records its statements for the reserved steps.
"""
_TAG_SIGNED, _TAG_FLOOR, _TAG_KEY, _TAG_NETWORK, _TAG_RESERVED = 1, 2, 3, 4, 5

RECENT_SUFFIX = ".recent"
"""The unflushed file of a node's latest signed statements has the journal's path, but with this suffix."""


class DurableSigner:
    """A DurableSigner signs a node's statements in one network, and refuses any that contradicts an earlier one.

    It records what it signs in a journal on disk, so that it also refuses after a crash. `begin` must have created the
    journal. The class implements `p2pnode.protocols.header.Signer`.

    Args:
        identity: the node's private key.
        path: the journal's file.
        network: the hash of the network in which the node signs.
        paused: the hashes of other networks that the home may resume. The journal keeps their statements.

    Raises:
        JournalMissing: there is no journal, so the key may have signed anything.
        JournalCorrupt: the journal is damaged.
        ConfigError: the journal belongs to another key, or a later release wrote it.
        DiskError: the journal cannot be read or written.
    """

    def __init__(self, identity: NodeKey, path: Path, network: bytes, paused: Collection[bytes] = ()) -> None:
        self._identity = identity
        self._network = network
        self.paused = paused
        self._other_floors: dict[bytes, int] = {}
        """This maps each other network to the first step from which on the key has signed nothing there."""
        self._other_votes: dict[bytes, list[bytes]] = {}
        """This maps each other network to the records of statements about it as a whole, such as votes on its end."""
        self._other_steps: dict[bytes, list[bytes]] = {}
        """This maps other networks to the records of their floors, and of their statements in single steps. Unless a
        network is paused, its entry is dropped when the signer next forgets old steps.
        """
        self._signed: dict[str, tuple[int, bytes]] = {}
        self._batched: dict[bytes, Signature] = {}
        self.min_step = 0
        """The signer signs nothing new for steps before this one, since it may have forgotten what it signed there."""
        self.reserved_until = 0
        """Signatures for steps before this one may be sent without a flush, since the journal has reserved them."""
        self._unwritten: list[bytes] = []
        """These records of statements in unreserved steps wait for `flush` to write them to the journal."""
        self._token = secrets.token_bytes(TOKEN_BYTES)
        self._recent: RecentSignatures | None = None
        self._since: list[bytes] = []
        """These records of statements in reserved steps were made since the last call of `reserve_steps` began."""
        self._lock = threading.Lock()
        self._recent_path = path.with_suffix(RECENT_SUFFIX)
        self._journal = Journal(path)
        try:
            replayed = _replay_own(identity, self._journal.records, path, network)
        except ConfigError, JournalCorrupt:
            self._journal.close()
            raise
        self._load(replayed)
        if replayed.token is not None:
            # The last process crashed with steps reserved. Its statements, or the floor that replaces them, must be
            # durable before its witness is deleted and its unflushed file is replaced.
            self._journal.rewrite(self._records())
            release_recent(replayed.token)

    @staticmethod
    def begin(identity: NodeKey, path: Path) -> None:
        """Create the journal of a new key, which has signed nothing yet.

        A starting node never creates a journal, so that it notices if its journal is lost.

        Raises:
            ConfigError: a file exists at `path` already.
        """
        if exists(path):
            raise ConfigError(
                f"{path}: exists", remedy="choose another folder; a journal is never overwritten", code="journal.exists"
            )
        Journal.make(path, [_key(identity)])

    @staticmethod
    def check(identity: NodeKey, path: Path, network: bytes) -> None:
        """Raise the error that the constructor would raise for this journal, but change no file.

        Unlike the constructor, this needs no lock on the home.
        """
        _replay_own(identity, read_records(path), path, network)
        with disk_errors(path):
            os.close(os.open(path, os.O_RDWR))

    @property
    def dirty(self) -> bool:
        """Return whether some signed statements are not on disk yet, so that `flush` must precede any sending."""
        return bool(self._unwritten)

    def is_reserved(self, step: int) -> bool:
        """Return whether the journal has reserved this step, so that signatures for it may be sent without a flush."""
        return step < self.reserved_until

    @property
    def unsigned_steps(self) -> dict[bytes, int]:
        """Return a map from a network's hash to the first step from which on this key has signed nothing there.

        Networks in which the key has signed for no step are left out.
        """
        return _Replay(list(self._records())[1:], self._journal.path).unsigned_steps

    @property
    def slot_keys(self) -> list[str]:
        """Return the slot keys of this network for which the signer remembers a statement that it is committed to.

        A slot key names a place for one statement, such as the node's proposal in one broadcast.
        """
        return list(self._signed)

    def sign(self, claim: SigningRequest) -> Signature | None:
        """Commit to the claim's statement and return its signature, or None if it could contradict an earlier one.

        If the last call of `sign_batch` covered the statement, the result is that batch signature. If `dirty` is true
        afterwards, call `flush` before sending the signature.
        """
        if not self.reserve(claim):
            return None
        return self._batched.get(claim.statement) or self._identity.sign(claim.statement)

    def sign_batch(self, claims: Iterable[SigningRequest]) -> None:
        """Sign several claims in advance with batch signatures, which `sign` returns until this is called again.

        A claim that could contradict an earlier statement is skipped. The node is committed to all other claims,
        whether or not `sign` is called for them.
        """
        statements = [claim.statement for claim in claims if self.reserve(claim)]
        self._batched = sign_batch(self._identity.sign, statements)

    def reserve(self, claim: SigningRequest) -> bool:
        """Commit the node to the claim's statement without signing it, and return whether the node may sign it.

        Return False if the node is committed to another statement for the same slot key, or if the claim is for a step
        so old that the signer may have forgotten such a statement.
        """
        with self._lock:
            known = self._signed.get(claim.slot_key)
            # Repeating a statement is harmless. But below the floor, the signer cannot know what it has signed.
            if known is not None or claim.step < self.min_step:
                return known is not None and known[1] == claim.statement
            # Such a statement contradicts no other, so the signer need not remember it.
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
        """Return the statement to which the node is committed for this slot key, or None if it remembers none."""
        known = self._signed.get(slot_key)
        return known[1] if known is not None else None

    def flush(self) -> None:
        """Write the pending records of signed statements to the journal, and wait until the disk has stored them.

        Statements in reserved steps are never pending, since the reservation covers them.
        """
        if self._unwritten:
            # The network is named again, because the last records in the file may belong to another one.
            self._journal.append([_network(self._network), *self._unwritten])
            self._unwritten = []

    def reserve_steps(self, until: int, forget_before: int = 0) -> None:
        """Record durably that the node may sign in all steps before `until`, so that these signatures need no flush.

        Also forget the statements of steps before `forget_before`, and sign nothing new for those steps.

        The call waits for the disk. Meanwhile another thread may sign, but must not call `flush`.
        """
        with self._lock:
            self._raise_floor(forget_before)
            recent = self._recent = self._recent or RecentSignatures(self._recent_path, self._token)
            # A reservation never shrinks, since another thread may still sign under the old one.
            until = max(until, self.reserved_until)
            records = [*self._flushed_records(), _RESERVED.pack(_TAG_RESERVED, until, self._token)]
            self._since = []
        self._journal.rewrite(records)
        with self._lock:
            # The journal now has the earlier statements, so the unflushed file needs only those signed meanwhile.
            recent.restart(self._since)
            # The new steps count as reserved only now that the reservation is durable.
            self.reserved_until = until

    def forget(self, before: int) -> None:
        """Drop the statements of the steps before `before` from the journal, and sign nothing new for those steps.

        Only a signer that never calls `reserve_steps` may call this. The call waits for the disk. Meanwhile another
        thread may sign, but must not call `flush`.
        """
        # This rewrite would drop a reservation, and leave the statements in its steps unprotected.
        assert self._recent is None
        with self._lock:
            self._raise_floor(before)
            records = self._flushed_records()
        self._journal.rewrite(records)

    def close(self) -> None:
        """Close the journal. If steps are reserved, first replace the reservation by the statements that were signed.

        The next start can then sign in these steps, even after a reboot. If the disk fails, the reservation stays.
        """
        if self._recent is not None:
            self._recent.close()
            with suppress(DiskError, JournalError):
                self._journal.rewrite(self._flushed_records())
                self._recent_path.unlink(missing_ok=True)
                release_recent(self._token)
        self._journal.close()

    def _raise_floor(self, step: int) -> None:
        """Forget, in memory, the statements of all steps before `step`, and refuse to sign new ones for those steps.

        The statements in steps of other networks are forgotten too, unless the network is paused. The caller holds the
        lock.
        """
        self.min_step = max(self.min_step, step)
        self._signed = {slot_key: entry for slot_key, entry in self._signed.items() if entry[0] >= self.min_step}
        self._other_steps = {network: kept for network, kept in self._other_steps.items() if network in self.paused}

    def _flushed_records(self) -> list[bytes]:
        """Return the records that a rewrite of the journal stores: all but those that still wait for `flush`.

        A waiting record must not reach the disk early, because the vote that it is about may not be durable yet.
        """
        unflushed = set(self._unwritten)
        return [record for record in self._records() if record not in unflushed]

    def _records(self) -> Iterator[bytes]:
        """Yield the records of a complete journal: the public key, and then each network's floor and statements."""
        yield _key(self._identity)
        # The present network comes last, because the statements at the end belong to the network named last.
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

    def _load(self, replayed: _Replay) -> None:
        """Restore the signer's floors and statements, of this network and of others, from the journal's records."""
        # A floor above all signed steps keeps another network safe after its statements are forgotten.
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
    """An entry is a decoded record of the journal: a signed statement, or a floor if `slot_key` is None.

    A floor says that the signer must sign nothing new in `network` for the steps before `step`.
    """

    network: bytes
    record: bytes
    step: int
    slot_key: str | None = None
    statement: bytes = b""


class _Replay:
    """A replay decodes a journal's records to find out what a key may have signed. It changes no file.

    It also reads the unflushed records that a killed process left beside the journal.

    Args:
        records: the journal's records after the first one, which holds the public key.
        path: the journal's file.
        network: the hash of the reader's network, for records that name none. It is empty if the reader knows none.

    Attributes:
        entries: the signed statements and the floors, in the order of the records.
        unsigned_steps: for each network, the first step from which on the key has signed nothing.
        networks: the hashes of the networks that have any record, as keys. The one with the latest record is last.
        token: the token of the unflushed file, if a process reserved steps and did not close the journal; else None.

    Raises:
        JournalCorrupt: a record is invalid.
    """

    def __init__(self, records: list[bytes], path: Path, network: bytes = b"") -> None:
        self.entries: list[_Entry] = []
        self.unsigned_steps: dict[bytes, int] = {}
        self.networks: dict[bytes, None] = {}
        self.token: bytes | None = None
        self._network, self._reserved_until = network, 0
        try:
            for record in with_networks(records, network):
                self._read(record)
            if self.token is not None:
                left = read_recent(path.with_suffix(RECENT_SUFFIX), self.token)
                # If records may be missing, as after a power cut, the node may have signed anything in the reserved
                # steps. So a floor forbids them all.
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
            # A statement about the network as a whole must not count, or the floor would forbid every step.
            unsigned = 0 if step == STEP_MAX else min(step + 1, _FLOOR_MAX)
        self.entries.append(entry)
        if unsigned > self.unsigned_steps.get(self._network, 0):
            self.unsigned_steps[self._network] = unsigned


def _replay_own(identity: NodeKey, records: list[bytes], path: Path, network: bytes) -> _Replay:
    """Replay all records of a journal. Raise an error unless the first one is the public key of `identity`."""
    first = records[0] if records else b""
    if first == _key(identity):
        return _Replay(records[1:], path, network)
    JOURNAL.refuse_newer_mark(first, path)
    if first[:1] == bytes([_TAG_KEY]):
        raise ConfigError(
            f"{path}: the journal of another key", remedy="restore the one of this key", code="journal.other-key"
        )
    raise lost_signatures(JournalCorrupt, f"{path}: its beginning is lost")


def signed_networks(path: Path) -> list[bytes]:
    """Return the hashes of the networks in which the key of this journal may have signed, the latest one last.

    The function changes no file. It returns an empty list for a journal that is missing, unreadable or damaged. That is
    safe because no signer opens such a journal.
    """
    try:
        return [network for network in _Replay(read_records(path)[1:], path).networks if network]
    except DiskError, JournalError:
        return []


def signed_steps(path: Path) -> tuple[bytes, dict[bytes, int]]:
    """Read a journal without changing it, and return its public key and how far this key has signed.

    The second value maps a network's hash to the first step from which on the key has signed nothing there.

    Raises:
        JournalMissing: there is no journal.
        JournalCorrupt: the journal is damaged.
        ConfigError: a later release wrote the journal.
        DiskError: the journal cannot be read.
    """
    first, *records = read_records(path) or [b""]
    JOURNAL.refuse_newer_mark(first, path)
    return first[1:], _Replay(records, path).unsigned_steps


def _key(identity: NodeKey) -> bytes:
    """Return the record that begins every journal, and holds the signer's public key."""
    return bytes([_TAG_KEY]) + identity.public_key


def _network(network: bytes) -> bytes:
    """Return the record that assigns the following records of the journal to the network with this hash."""
    return bytes([_TAG_NETWORK]) + network


def _signed(step: int, slot_key: str, statement: bytes) -> bytes:
    """Return the record which says that the node is committed to this statement for this step and slot key."""
    name = slot_key.encode()
    return _SIGNED.pack(_TAG_SIGNED, step, len(name)) + name + statement
