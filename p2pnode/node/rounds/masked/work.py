"""Checks masked updates and opens their sum, for `p2pnode.protocols.rounds.unmasking`. The simulator runs this too."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from p2pnode.arrays.vectors import digest_of
from p2pnode.masking import coin
from p2pnode.masking.opening import Opening, piece, summed
from p2pnode.masking.payload import Payload
from p2pnode.masking.scheme import NoisyScheme
from p2pnode.masking.seeds import Seeds
from p2pnode.node.events import VectorSend
from p2pnode.node.rounds import replica
from p2pnode.node.rounds.masked.record import CoinRecord, Head, heads_in, pack, toss_in
from p2pnode.node.rounds.masked.updates import MaskedUpdates, Opened
from p2pnode.node.rounds.payloads import PIECE, SUMMED, Outcome, Records, RoundWork, sending
from p2pnode.protocols.ballots import Votes
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.effects import (
    ApplyChoice,
    CheckUpdate,
    Keep,
    Kept,
    MakeUpdate,
    MaskEvent,
    MaskJob,
    MasksSummed,
    PieceKept,
    RoundEvent,
    RoundJob,
    SealSeeds,
    SeedsSealed,
    SendUpdate,
    SumMasks,
    UpdateChecked,
)
from p2pnode.protocols.rounds.messages import PREFIX_BYTES, Members
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.protocols.rounds.transfers.downloads import Incoming
from p2pnode.storage.round_log import Forgotten, Record


@dataclass(frozen=True)
class _OwnPieces:
    """The outcome of `SumMasks` with all seeds: the sum without the fetched pieces, and the record for the disk."""

    summed: MasksSummed
    members: tuple[PeerId, ...]
    opening: Opening
    record: Record


type MaskOutcome = MaskEvent | _OwnPieces | None


class MaskedWork(RoundWork):
    """A member keeps no piece that it can compute. One small record of each round lets it compute them on request.

    Args:
        masked: the worker's. It gets the sum of a round just before the worker applies that round.

    Attributes:
        before_sum: gets the step and the origins of a sum, before any vote that commits to them leaves.
    """

    def __init__(
        self, worker: replica.Replica, log: Records, masked: MaskedUpdates, kept: Kept, folder: Path | None = None
    ) -> None:
        super().__init__(worker, log, masked.member.network, folder)
        self.masked, self.member = masked, masked.member
        self._summed = dict(kept.summed)
        self._latest: _OwnPieces | None = None
        self.before_sum: Callable[[int, Members], None] | None = None

    def keep(self, action: Keep) -> None:
        votes = action.record
        chosen = votes.decision or votes.lock if isinstance(votes, Votes) else None
        if self.before_sum and chosen and action.slot.exchange == TRAINING:
            self.before_sum(action.slot.step, chosen.change.origins)
        super().keep(action)

    def arrived(self, incoming: Incoming, payload: replica.Payload) -> RoundEvent:
        slot, digest, is_state = incoming
        if is_state or not self.replica.plan.masks(slot) or len(payload) != self.member.scheme.piece_bytes:
            return super().arrived(incoming, payload)
        self.log.add(Record(PIECE, slot, digest, payload))
        return PieceKept(slot, digest)

    def sending(self, action: SendUpdate) -> VectorSend:
        own = self._summed.get(action.slot)
        if own is None or action.digest not in own.pieces:
            return super().sending(action)
        index = self.member.scheme.held_by(self.member.me)[own.pieces.index(action.digest)]
        payloads, seeds, toss = self._recorded(own)
        return sending(action, piece(payloads, seeds, index, toss.coin))

    def forget(self, step: int) -> None:
        self._summed = {slot: own for slot, own in self._summed.items() if slot.step >= step}

    def compute(self, job: MaskJob) -> MaskOutcome:
        """The work of a job, in any one thread. Pass its outcome to `computed`."""
        try:
            match job:
                case CheckUpdate(slot, origin, digest):
                    payload = self._read(slot, origin, digest)
                    return UpdateChecked(slot, origin, digest, payload.check(self.member.me, self._seeds(payload)))
                case SealSeeds(to, slot, origin, update):
                    payload = self._read(slot, origin, update)
                    return SeedsSealed(to, slot, origin, self._seal(payload, self._seeds(payload), to))
                case SumMasks():
                    return self._sum_masks(job)
        except Forgotten:  # the node has left that round far behind
            return None

    def computed(self, outcome: MaskOutcome) -> MaskEvent | None:
        """The event for the core, if there is one."""
        if not isinstance(outcome, _OwnPieces):
            return outcome
        if outcome.summed.slot not in self._summed:
            self.log.add(outcome.record)
            self._summed[outcome.summed.slot] = outcome.summed
        self._latest = outcome
        return outcome.summed

    def _make_update(self, job: MakeUpdate, hurry: Callable[[], bool]) -> Record:
        self.masked.opened = None  # the last round's sum is as large as the model
        return super()._make_update(job, hurry)

    def _perform(self, job: RoundJob) -> Outcome:
        if isinstance(job, ApplyChoice) and self.replica.plan.masks(job.slot):
            self.masked.opened = self._open(job) if job.pieces else None
        return super()._perform(job)

    def _open(self, job: ApplyChoice) -> Opened:
        own, self._latest = self._latest, None
        assert own is not None
        assert own.summed.slot == job.slot
        for index, digest in zip(sorted(own.opening.missing), job.pieces, strict=True):  # any order has this sum
            own.opening.add(index, self.log.read(job.slot, digest))
        return Opened(own.members, own.opening.result())

    def _sum_masks(self, job: SumMasks) -> MaskOutcome:
        me, scheme, slot = self.member.me, self.member.scheme, job.slot
        updates = dict(job.choice.updates)
        payloads = summed(scheme, {origin: self._read(slot, origin, digest) for origin, digest in updates.items()})
        if not payloads:
            return MasksSummed(slot)
        held, given = scheme.held_by(me), {origin: self._seeds(payload) for origin, payload in payloads.items()}
        seeds = (
            self._recorded(self._summed[slot])[1] if slot in self._summed else {one: {**given[one]} for one in given}
        )
        for origin, sealed in job.seeds:
            seeds[origin] |= payloads[origin].unseal(sealed, me, self.member.secret)
        if lacking := [PeerId(origin) for origin in payloads if len(seeds[origin]) < len(held)]:
            return MasksSummed(slot, lacking=tuple((origin, updates[origin]) for origin in lacking))
        toss = self._toss(job, payloads, seeds)
        if toss.shares and not toss.coin:
            return MasksSummed(slot, shares=toss.shares)
        opening = Opening(payloads, toss.coin)
        pieces = tuple(opening.add_own(seeds, held).values())
        data = pack(pieces, [self._head(one, seeds[origin], given[origin]) for origin, one in payloads.items()], toss)
        record = Record(SUMMED, slot, digest_of(data), data)
        own = MasksSummed(slot, pieces, record=record.digest, shares=toss.shares)
        return _OwnPieces(own, tuple(map(PeerId, payloads)), opening, record)

    def _toss(self, job: SumMasks, payloads: dict[int, Payload], seeds: dict[int, Seeds]) -> CoinRecord:
        """With shared noise, the member's shares, and the coin if the job has the others."""
        me, scheme = self.member.me, self.member.scheme
        if not isinstance(scheme, NoisyScheme):
            return CoinRecord()
        if job.slot in self._summed:  # before a restart
            return self._recorded(self._summed[job.slot])[2]
        own = {index: coin.share(payloads, seeds, index) for index in scheme.held_by(me)}
        if not job.shares:
            return CoinRecord(tuple(own.values()))
        shares = own | dict(zip(scheme.lacked_by(me), job.shares, strict=True))
        updates = (digest for _, digest in job.choice.updates)
        return CoinRecord(tuple(own.values()), coin.toss((shares[index] for index in sorted(shares)), updates))

    def _head(self, payload: Payload, seeds: Seeds, given: Seeds) -> Head:
        sealed = b"" if seeds == given else self._seal(payload, seeds, self.member.me)
        return Head(PeerId(payload.place.origin), payload.data[: payload.scheme.layout.low.start].tobytes(), sealed)

    def _recorded(self, own: MasksSummed) -> tuple[dict[int, Payload], dict[int, Seeds], CoinRecord]:
        """The summed payloads without their y, the member's seeds of each, and the coin."""
        assert own.record is not None
        member, record = self.member, self.log.read(own.slot, own.record)
        payloads: dict[int, Payload] = {}
        seeds: dict[int, Seeds] = {}
        for origin, head, sealed in heads_in(record):
            payload = Payload(member.scheme, member.place(own.slot.step, origin), np.frombuffer(head, np.uint8))
            payloads[origin] = payload
            seeds[origin] = self._seeds(payload) | payload.unseal(sealed, member.me, member.secret)
        return payloads, seeds, toss_in(record)

    def _read(self, slot: Slot, origin: PeerId, digest: Digest) -> Payload:
        payload = self.member.parse(slot.step, origin, self.log.read(slot, digest)[PREFIX_BYTES:])
        assert payload is not None, "the log has only well-formed updates"
        return payload

    def _seeds(self, payload: Payload) -> Seeds:
        return payload.own_seeds(self.member.me, self.member.secret)

    def _seal(self, payload: Payload, seeds: Seeds, to: PeerId) -> bytes:
        return payload.seal(seeds, to, self.member.public_keys[to], self.member.random)
