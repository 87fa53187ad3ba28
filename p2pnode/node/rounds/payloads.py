"""Handles the bytes of rounds, which the protocol knows by their digests. Real and simulated nodes both run this."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from threading import Event
from typing import Protocol, runtime_checkable
from weakref import WeakValueDictionary

import numpy as np

from p2pnode.aggregation.kernels import threads
from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import digest_of, digest_of_parts
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import WireError
from p2pnode.network.buffer_pool import BUFFERS
from p2pnode.network.codec import decode_kept, encode_kept
from p2pnode.node.events import Action, SetTimer, VectorSend
from p2pnode.node.rounds.fallback import Fallback, FallbackFile
from p2pnode.node.rounds.replica import Payload, Replica
from p2pnode.node.rounds.round_engine import RoundHandler
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Digest, Slot
from p2pnode.protocols.rounds.effects import (
    AdoptState,
    ApplyChoice,
    Keep,
    Kept,
    MakeUpdate,
    MasksSummed,
    RoundEvent,
    RoundJob,
    SendRound,
    SendState,
    SendUpdate,
    StateArrived,
    StateReady,
    UpdateKept,
)
from p2pnode.protocols.rounds.messages import PREFIX_BYTES, Fetch, ModelCertificate, round_name
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.protocols.rounds.transfers.downloads import Incoming
from p2pnode.storage.round_log import LARGE_BYTES, Record, RoundLog

PEER_UPDATE, OWN_UPDATE, VOTES, PIECE, SUMMED = 1, 2, 3, 4, 5
"""Kinds of records. The last two are those of `p2pnode.node.rounds.masked.work`."""

_WAITING_BYTES_MAX = 2**20

type Outcome = StateReady | Record | VectorSend


class Records(Protocol):
    """A `p2pnode.storage.round_log.RoundLog`, or a simulated one."""

    @property
    def dirty(self) -> bool: ...

    def recover(self) -> Iterator[Record]: ...

    def add(self, record: Record) -> None: ...

    def flush(self) -> None: ...

    def read(self, slot: Slot, digest: Digest) -> Payload: ...

    def is_in_memory(self, slot: Slot, digest: Digest) -> bool: ...

    def release(self, before: Slot) -> None: ...

    def forget(self, step: int) -> None: ...


class RoundWork:
    """Stores what arrives, and turns the protocol's jobs into calls of the replica.

    Only the functions that `job` returns run in the worker's thread. `folder` is the node's home, where states wait for
    their receivers.
    """

    def __init__(self, replica: Replica, log: Records, network: bytes, folder: Path | None = None) -> None:
        self.replica = replica
        self.log = log
        self.fallback: Fallback | None = None if folder is None else FallbackFile(Home(folder), network)
        self._network = network
        self._folder = folder
        self._hurry = Event()
        self._copies: WeakValueDictionary[Digest, Payload] = WeakValueDictionary()
        """States that are being sent. All peers get the same copy."""
        self._updates: WeakValueDictionary[tuple[Slot, Digest], Payload] = WeakValueDictionary()
        """Likewise, large updates."""

    @property
    def folders(self) -> dict[int, Path | None]:
        """For `PartialTransfers`: a peer's state arrives in a file, and not all memory is kept for the next use."""
        plan = self.replica.plan
        lengths = (plan.piece_bytes, *(PREFIX_BYTES + nbytes for nbytes in plan.update_bytes.values()))
        once: dict[int, Path | None] = {nbytes: None for nbytes in lengths if not self._is_reused(nbytes)}
        return once if self._folder is None else once | {PREFIX_BYTES + plan.state_bytes: self._folder}

    def _is_reused(self, nbytes: int) -> bool:
        """Whether such bytes take the memory of earlier ones. With masks, a round's other stages need that."""
        plan = self.replica.plan
        is_regular = not plan.piece_bytes and nbytes == PREFIX_BYTES + plan.update_bytes.get(TRAINING, 0)
        return nbytes < LARGE_BYTES or is_regular

    def _empty(self, nbytes: int) -> Payload:
        return BUFFERS.take(nbytes) if self._is_reused(nbytes) else np.empty(nbytes, np.uint8)

    def arrived(self, incoming: Incoming, payload: Payload) -> RoundEvent:
        """Take the bytes that the core admitted."""
        slot, digest, is_state = incoming
        if is_state:
            return StateArrived(slot, digest, payload)
        if not self.replica.is_valid(slot, payload[PREFIX_BYTES:]):
            return UpdateKept(slot, digest, None)
        return self.store(Record(PEER_UPDATE, slot, digest, payload))

    def store(self, update: Record) -> UpdateKept:
        self.log.add(update)
        return UpdateKept(update.slot, update.digest, update.data[:PREFIX_BYTES].tobytes(), update.kind == OWN_UPDATE)

    def keep(self, action: Keep) -> None:
        data = np.frombuffer(encode_kept(action.record), np.uint8)
        self.log.add(Record(VOTES, action.slot, digest_of(data), data))

    def must_flush(self, actions: Sequence[Action]) -> bool:
        """Whether the log must be durable before these actions.

        A peer's small update can wait in memory until the node echoes it, so that several share one flush. Timers,
        requests and the bytes of an update promise nothing. Larger updates are written while the next ones arrive.
        """
        plan = self.replica.plan
        return max(plan.piece_bytes, *plan.update_bytes.values()) > _WAITING_BYTES_MAX or not all(
            isinstance(action, SetTimer | SendUpdate)
            or (isinstance(action, SendRound) and isinstance(action.message.body, Fetch))
            for action in actions
        )

    def sending(self, action: SendUpdate) -> VectorSend:
        """The answer is in memory, so the event loop sends it without waiting for the disk."""
        if (data := self._updates.get(key := (action.slot, action.digest))) is None:
            data = self.log.read(*key)
            if len(data) >= LARGE_BYTES:
                scratch.copy(data, copy := self._empty(len(data)))
                data = self._updates[key] = copy
        return sending(action, data)

    @property
    def needed(self) -> Slot:
        """Returns the first round that a restart may have to compute again, be it after a crash or after a tie."""
        saved = self.replica.saved  # The worker keeps the fallback before it saves, so this must be read first.
        return saved if self.fallback is None or (kept := self.fallback.slot) is None else min(kept, saved)

    def fit_disk(self, committee: Committee) -> None:
        """Does without a fallback if one round already exceeds the log's room, and no single fault can cause a tie.

        While a fallback is kept, the disk must hold the node's next update beside the last round.
        """
        plan = self.replica.plan
        if committee.f and plan.log_bytes is not None and plan.log_bytes < plan.round_bytes(committee.n):
            if self.fallback is not None:
                self.fallback.release()()
            self.fallback = None

    def confirm(self) -> Callable[[], None]:
        """Takes note that the present state is confirmed, and returns the work that frees the fallback's room."""
        delete = None if self.fallback is None else self.fallback.release()

        def free() -> None:
            if delete is not None:
                delete()
            self._limit_log(spare=self.replica.plan.state_bytes)

        return free

    def hurry(self) -> None:
        self._hurry.set()

    def job(self, job: RoundJob) -> Callable[[], Outcome]:
        """The work of a job. Pass its outcome to `finished`."""
        if isinstance(job, MakeUpdate):
            self._hurry = Event()
            return partial(self._make_update, job, self._hurry.is_set)
        return partial(self._perform, job)

    def finished(self, outcome: Outcome) -> RoundEvent | VectorSend:
        """An event for the core, or bytes for a peer."""
        if isinstance(outcome, StateReady):
            self.log.release(outcome.slot)
        return self.store(outcome) if isinstance(outcome, Record) else outcome

    def _make_update(self, job: MakeUpdate, hurry: Callable[[], bool]) -> Record:
        data = self._empty(PREFIX_BYTES + self.replica.plan.update_bytes[job.slot.exchange])
        data[:PREFIX_BYTES] = np.frombuffer(job.base, np.uint8)
        if (update := self.replica.propose(job.slot, hurry, out := data[PREFIX_BYTES:])) is not out:
            assert update.shape == out.shape
            out[:] = update
        return Record(OWN_UPDATE, job.slot, digest_of(data), data)

    def _perform(self, job: RoundJob) -> Outcome:
        replica = self.replica
        match job:
            case ApplyChoice(slot, choice, save):
                if self.fallback is not None:  # The round has decided on the present state, which confirms it.
                    self.fallback.keep(replica.saved)
                self._limit_log(spare=0)
                updates = {one: self.log.read(slot, digest)[PREFIX_BYTES:] for one, digest in choice.updates}
                replica.apply(slot, updates, job.trains_next)
                if save and not self._may_save_later(slot):
                    replica.save()
            case AdoptState(slot, _, payload):
                if self.fallback is not None:
                    self.fallback.release()()
                self._limit_log(spare=0)
                replica.adopt(slot, payload[PREFIX_BYTES:])
                replica.save()
            case SendState(digest=digest):
                if (copy := self._copies.get(digest)) is None:
                    copy = self._copies[digest] = scratch.joined(self._state(), self._folder)
                return sending(job, copy)
        self._limit_log(spare=replica.plan.state_bytes)
        digest = digest_of_parts(self._state(), threads.granted())
        model = replica.model_digest() if replica.position == replica.plan.final else None
        return StateReady(replica.position, digest, replica.saved, model)

    def _may_save_later(self, applied: Slot) -> bool:
        """The last closing round saves. Until then the log can replay the common state, but not what a site trained."""
        replica = self.replica
        return replica.plan.is_closing(replica.position) and (applied.exchange != TRAINING or replica.is_all_common)

    def _limit_log(self, spare: int) -> None:
        """Keep the log within its bytes, also if only one round fits. Between checkpoints it has more room."""
        if (room := self.replica.plan.log_bytes) is not None:
            assert isinstance(self.log, RoundLog), "a simulated disk has no limit"
            self.log.limit(room + spare, self.needed.step)

    def _state(self) -> list[Payload]:
        return sent_state(self.replica, self._network)


def sent_state(replica: Replica, network: bytes) -> list[Payload]:
    """The parts of the state as it is sent. With its round's name, no two rounds have equal states or updates."""
    name = np.frombuffer(round_name(network, replica.position), np.uint8)
    return [name, *(part.reshape(-1).view(np.uint8) for part in replica.state())]


@runtime_checkable
class CorruptsRounds(Protocol):
    """Makes a Byzantine node that attacks rounds, too."""

    def corrupt(self, rounds: Rounds, work: RoundWork, genesis: Genesis) -> RoundHandler: ...


def recover(log: Records) -> Kept:
    """Read the log. It knows nothing of `Kept.unsigned`."""
    updates: dict[Slot, dict[Digest, Digest]] = {}
    pieces: dict[Slot, tuple[Digest, ...]] = {}
    own, votes, certificate, summed = {}, {}, None, {}
    for kind, slot, digest, data in log.recover():
        if kind == PIECE:
            pieces[slot] = (*pieces.get(slot, ()), digest)
        elif kind == SUMMED:
            from p2pnode.node.rounds.masked.record import pieces_in, toss_in  # Only masked rounds leave this record.

            summed[slot] = MasksSummed(slot, pieces_in(data), record=digest, shares=toss_in(data).shares)
        elif kind != VOTES:
            updates.setdefault(slot, {})[digest] = data[:PREFIX_BYTES].tobytes()
            if kind == OWN_UPDATE:
                own[slot] = digest
        else:
            with suppress(WireError):  # as if the disk had lost it
                kept = decode_kept(data.tobytes())
                if isinstance(kept, ModelCertificate):
                    certificate = kept
                else:
                    votes[slot] = kept
    return Kept(updates, own, votes, certificate, summed=summed, pieces=pieces)


def counts(kept: Kept) -> dict[str, int]:
    """How much a node has recovered, for its log. Votes count once for each round, and so does the certificate."""
    return {
        "proposals": len(kept.own),
        "updates": sum(map(len, kept.updates.values())),
        "votes": len(kept.votes) + (kept.certificate is not None),
        "sums": len(kept.summed),
        "pieces": sum(map(len, kept.pieces.values())),
    }


def own_update(slot: Slot, base: Digest, update: Payload) -> Record:
    """The node's update as it is stored and sent."""
    data = np.concatenate([np.frombuffer(base, np.uint8), update])
    return Record(OWN_UPDATE, slot, digest_of(data), data)


def sending(action: SendUpdate | SendState, data: Payload) -> VectorSend:
    """The answer with these bytes."""
    # An offset beyond the end continues other bytes, which a liar began under this digest.
    return VectorSend(action.to, action.slot, action.digest, data, action.offset if action.offset < len(data) else 0)
