"""The keys of simulated members with secure aggregation, and the checks of its guarantees.

The checker has every key. It unmasks each payload by itself, and computes every threshold by itself.
"""

from collections.abc import Mapping
from itertools import combinations
from random import Random
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import digest_of
from p2pnode.config.identity.keys import NodeKey
from p2pnode.masking.payload import Payload
from p2pnode.masking.scheme import KEY_BYTES, SEED_BYTES, VOTES, Scheme, chunks
from p2pnode.masking.seeds import Mask, Seed, Seeds, Stream, unbox
from p2pnode.node.rounds.masked.member import MaskingMember
from p2pnode.node.rounds.masked.updates import Opened
from p2pnode.protocols.effects import Certificate, Proposal
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds import messages
from p2pnode.protocols.rounds.messages import PREFIX_BYTES, Pieces, RoundMessage
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.rounds.invariants import RoundChecker

Integers = NDArray[np.int64]

_STREAM_BYTES = 2**16


class _Sum(NamedTuple):
    """The one sum that a round may open: its origins, the digest of each set's piece, and Σ x."""

    origins: tuple[PeerId, ...]
    pieces: dict[tuple[int, ...], Digest]
    total: Integers


class Unmasked(NamedTuple):
    """A payload's x, cut off at about ±2⁶², and the low 32 bits of each set's mask."""

    x: Integers
    masks: list[Integers]


class MaskChecker:
    """Checks one run. Its methods take what honest nodes do. `random` stands in for the operating system's."""

    def __init__(self, scheme: Scheme, network: bytes, rounds: RoundChecker, random: Random) -> None:
        secrets = [random.randbytes(KEY_BYTES) for _ in range(scheme.n)]
        keys = [NodeKey.of_seed(secret).public_key for secret in secrets]
        self.members = [
            MaskingMember(scheme, network, PeerId(me), secret, keys, random.randbytes)
            for me, secret in enumerate(secrets)
        ]
        self.scheme = scheme
        self._rounds = rounds
        self._sets = list(combinations(range(scheme.n), scheme.t))
        self._sums: dict[Slot, _Sum] = {}
        self._forbidden: list[set[bytes]] = [set() for _ in secrets]
        """For each member, the honest origins' seeds of the sets that contain it."""
        self._proposed: set[Digest] = set()
        self._seeds: dict[bytes, Seeds] = {}
        """All seeds of each payload, by its bytes before y."""

    def shown(self, payload: Payload) -> Integers:
        """x, for attackers."""
        return self._unmasked(payload).x

    def said(self, me: PeerId, message: RoundMessage, to: tuple[PeerId, ...]) -> None:
        slot, scheme = message.slot, self.scheme
        match message.body:
            case Proposal(signed) if slot.exchange == TRAINING and signed.header.digest not in self._proposed:
                self._proposed.add(signed.header.digest)
                self._check_proposed(me, self._payload(slot, me, signed.header.digest))
            case Certificate(_, echoes) if slot.exchange == TRAINING and len(echoes) < scheme.f + 2 * scheme.t:
                raise Violation("quorum", f"{me} takes {len(echoes) + 1} signatures for a masked update's certificate")
            case messages.Seeds(origin, sealed):
                for peer in to:
                    place, secret = self.members[peer].place(slot.step, origin), self.members[peer].secret
                    self._check_seeds(
                        me, peer, unbox("answer", sealed[KEY_BYTES:], sealed[:KEY_BYTES], place, peer, secret)
                    )
            case Pieces(digests):
                true = self._sum(me, slot).pieces
                if list(digests) != [digest for members, digest in true.items() if me not in members]:
                    raise Violation("one sum", f"{me} names pieces of another sum than the decided one in {slot}")

    def echoed(self, me: PeerId, slot: Slot, origin: PeerId, digest: Digest) -> None:
        """Check that a member's box has all its true seeds. Only then does a certificate mean that peers can help."""
        payload, layout = self._payload(slot, origin, digest), self.scheme.layout
        content = self._box(payload, me)
        commitments = payload.data[layout.commitments].reshape(len(self._sets), -1)
        held = [index for index, members in enumerate(self._sets) if me not in members]
        for position, index in enumerate(held):
            seed = Seed(content[position * SEED_BYTES : (position + 1) * SEED_BYTES])
            if Mask(seed, payload.place, index).commitment() != commitments[index].tobytes():
                raise Violation("no veto", f"{me} echoes the update of {origin} without all its true seeds in {slot}")

    def served(self, me: PeerId, peer: PeerId, slot: Slot, data: NDArray[np.uint8]) -> None:
        if slot.exchange == TRAINING and len(data) == self.scheme.piece_bytes:
            pieces = self._sum(me, slot).pieces
            if digest_of(data) not in [digest for members, digest in pieces.items() if peer in members]:
                raise Violation("one sum", f"{me} sends {peer} another piece than those of the decided sum in {slot}")

    def opened(self, me: PeerId, slot: Slot, opened: Opened | None) -> None:
        true = self._sum(me, slot)
        if (() if opened is None else opened.members) != true.origins:
            raise Violation("one sum", f"{me} does not open the sum of {list(true.origins)} in {slot}")
        if opened is not None:
            total = np.concatenate([opened.total.histogram, opened.total.integers])
            if not np.array_equal(total, true.total):
                raise Violation("exact sum", f"{me} opens another sum than that of the rounded updates in {slot}")

    def _decided(self, me: PeerId, slot: Slot) -> dict[PeerId, Payload]:
        if (choice := self._rounds.choices.get(slot)) is None:
            raise Violation("one sum", f"{me} opens a sum of {slot} before any decision")
        return {origin: self._payload(slot, origin, digest) for origin, digest in sorted(choice.updates)}

    def _sum(self, me: PeerId, slot: Slot) -> _Sum:
        if slot not in self._sums:
            self._sums[slot] = self._added(me, slot, self._summed(self._decided(me, slot)))
        return self._sums[slot]

    def _added(self, me: PeerId, slot: Slot, summed: Mapping[PeerId, Payload]) -> _Sum:
        totals = np.zeros((1 + len(self._sets), self.scheme.update.stop), np.int64)
        for origin, payload in summed.items():
            unmasked = self._unmasked(payload)
            if not self._is_bounded(unmasked.x):
                raise Violation("bound", f"the update of {origin} counts in {slot}, and is beyond the bound")
            totals += self._terms(me, slot, payload, unmasked)
        digests = (digest_of(piece.view(np.uint8)) for piece in totals[1:].astype(np.uint32))
        return _Sum(tuple(summed), dict(zip(self._sets, digests, strict=True)) if summed else {}, totals[0])

    def _summed(self, decided: Mapping[PeerId, Payload]) -> Mapping[PeerId, Payload]:
        trained = {origin: payload for origin, payload in decided.items() if payload.trained}
        return trained if len(trained) >= max(self.scheme.t + 2, self.scheme.f + 1) else {}

    def _is_bounded(self, x: Integers) -> bool:
        radius = self.scheme.radius
        return bool(abs(x).max() <= radius and x[:VOTES] @ x[:VOTES] == 1 and x[VOTES:] @ x[VOTES:] <= radius**2)

    def _terms(self, me: PeerId, slot: Slot, payload: Payload, unmasked: Unmasked) -> Integers:
        """What a payload adds to the sum, and in further rows to each piece."""
        return np.stack([unmasked.x, *unmasked.masks])[:, : self.scheme.update.stop]

    def _check_proposed(self, me: PeerId, payload: Payload) -> None:
        for index, seed in self._all_seeds(payload).items():
            if any(seed in known for known in self._forbidden):
                raise Violation("fresh masks", f"{me} uses a seed for the second time")
            for lacking in self._sets[index]:
                self._forbidden[lacking].add(seed)
        for member in self.members:
            self._check_seeds(me, member.me, self._box(payload, member.me))

    def _box(self, payload: Payload, member: PeerId) -> bytes:
        """Returns what a member reads in its box of a payload."""
        layout, data = self.scheme.layout, payload.data
        box, sender = data[layout.boxes].reshape(self.scheme.n, -1)[member], data[layout.sender]
        return unbox("payload", box.tobytes(), sender.tobytes(), payload.place, member, self.members[member].secret)

    def _check_seeds(self, me: PeerId, peer: PeerId, content: bytes) -> None:
        if any(content[at : at + SEED_BYTES] in self._forbidden[peer] for at in range(len(content))):
            raise Violation("secrecy", f"{me} gives {peer} the seed of a set that contains {peer}")

    def _payload(self, slot: Slot, origin: PeerId, digest: Digest) -> Payload:
        data = next(log.durable[slot, digest] for log in self._rounds.logs.values() if (slot, digest) in log.durable)
        payload = self.members[0].parse(slot.step, origin, data[PREFIX_BYTES:])
        assert payload is not None
        return payload

    def _all_seeds(self, payload: Payload) -> Seeds:
        seeds = self._seeds.setdefault(payload.data[: self.scheme.layout.low.start].tobytes(), {})
        for member in self.members:
            if len(seeds) < len(self._sets):
                seeds |= payload.own_seeds(member.me, member.secret)
        if len(seeds) < len(self._sets):
            raise Violation("no veto", f"no member has one of the seeds of {payload.place.origin}")
        return seeds

    def _unmasked(self, payload: Payload) -> Unmasked:
        """Entries may have more than 64 bits, so their low words and the rest are added up apart."""
        scheme, seeds, width = self.scheme, self._all_seeds(payload), self.scheme.high_bytes
        masks = [Mask(seeds[index], payload.place, index) for index in range(len(self._sets))]
        lows = [_read(one.low(), 4 * scheme.entries).view("<u4").astype(np.int64) for one in masks]
        low: Integers = np.sum([payload.data[scheme.layout.low].view("<u4"), *lows], axis=0, dtype=np.int64)
        high = _high(payload.data[scheme.layout.high], width, 0) + (low >> 32)
        for one in masks:
            high += _high(_read(one.high(), width * scheme.entries), width, scheme.entry_bits - scheme.mask_bits)
        return Unmasked((high.clip(-(2**30), 2**30) << 32) + low % 2**32, lows)


def _read(stream: Stream, nbytes: int) -> NDArray[np.uint8]:
    out = np.empty(nbytes, np.uint8)
    for chunk in chunks(slice(0, nbytes), _STREAM_BYTES):
        stream.fill(out[chunk])
    return out


def _high(data: NDArray[np.uint8], width: int, unused_bits: int) -> Integers:
    """Signed numbers of so many bytes each, with their top three bytes shifted right by the unused bits."""
    words = np.zeros((len(data) // width, 8), np.uint8)
    words[:, -width:] = data.reshape(-1, width)
    numbers, below = words.view("<i8")[:, 0] >> (64 - 8 * width), 8 * (width - 3)
    entries: Integers = (numbers >> (below + unused_bits) << below) + numbers % 2**below
    return entries
