"""Reads a peer's payload: its seeds, the check of its proofs, and seeds for members that got false ones."""

import os
from collections.abc import Iterable
from dataclasses import dataclass, field

from p2pnode.arrays import scratch
from p2pnode.masking import proof
from p2pnode.masking.kernels import Rows
from p2pnode.masking.scheme import (
    COEFFICIENT_BYTES,
    COMMITMENT_BYTES,
    KEY_BYTES,
    LOW_BYTES,
    SEED_BYTES,
    TAG_BYTES,
    NoisyScheme,
    Place,
    Scheme,
)
from p2pnode.masking.seeds import Mask, Random, Seed, Seeds, Sender, unbox
from p2pnode.protocols.committee import proof_degree
from p2pnode.updates.codecs.codec import Bytes


@dataclass(frozen=True, eq=False)
class Payload:
    """Well-formed bytes, at the place for which their origin signed them. No bytes of a peer make a method raise."""

    scheme: Scheme
    place: Place
    data: Bytes = field(repr=False)

    @classmethod
    def parse(cls, scheme: Scheme, place: Place, data: Bytes) -> "Payload | None":
        """None if the bytes are malformed. All members get the same answer, and nothing is copied."""
        statements = (1,) if isinstance(scheme, NoisyScheme) else (0, 1)
        if data.shape != (scheme.nbytes,) or data[0] != scheme.format or data[1] not in statements:
            return None
        payload = cls(scheme, place, data)
        return payload if max(payload._coefficients()) < proof.PRIME else None

    @property
    def trained(self) -> bool:
        """What the origin states. No peer can check it."""
        return bool(self.data[1])

    def own_seeds(self, me: int, secret: bytes) -> Seeds:
        """The true seeds in the box of the member with this private Ed25519 key."""
        box = _split(self._field(self.scheme.layout.boxes), self.scheme.box_bytes)[me]
        content = unbox("payload", box, self._field(self.scheme.layout.sender), self.place, me, secret)
        return self._true(zip(self.scheme.held_by(me), _split(content, SEED_BYTES), strict=False), me)

    def check(self, me: int, seeds: Seeds) -> bool:
        """Whether the member may echo: it has all its seeds, and both proofs hold at its point."""
        scheme, held = self.scheme, self.scheme.held_by(me)
        if sorted(self._true(seeds.items(), me)) != held:
            return False
        low, high = self.data[scheme.layout.low], self.data[scheme.layout.high]

        def copy(rows: Rows, chunk: slice) -> None:
            for row, plane, width in ((rows.low[0], low, LOW_BYTES), (rows.high[0], high, scheme.high_bytes)):
                row[: width * (chunk.stop - chunk.start)] = part = plane[width * chunk.start : width * chunk.stop]
                scratch.touched(part)

        computed = proof.evaluate(scheme, [Mask(seeds[index], self.place, index) for index in held], [me], copy)
        coefficients, each = self._coefficients(), proof_degree(scheme.t)
        return computed == [
            [proof.value_at([*coefficients[number * each :][:each], part.squared_length], me)]
            for number, part in enumerate(scheme.parts)
        ]

    def seal(self, seeds: Seeds, asker: int, public_key: bytes, random: Random = os.urandom) -> bytes:
        """The answer to a request for seeds: those that the asker may know, for its Ed25519 key alone."""
        content = b"".join(bytes([index]) + seeds[index] for index in self.scheme.held_by(asker) if index in seeds)
        sender = Sender(random(KEY_BYTES), self.place)
        return sender.public_key + sender.box("answer", content, asker, public_key)

    def unseal(self, sealed: bytes, me: int, secret: bytes) -> Seeds:
        """The true seeds in a peer's answer."""
        if not KEY_BYTES + TAG_BYTES <= len(sealed) <= self.scheme.sealed_bytes_max:
            return {}
        content = unbox("answer", sealed[KEY_BYTES:], sealed[:KEY_BYTES], self.place, me, secret)
        return self._true(((entry[0], entry[1:]) for entry in _split(content, 1 + SEED_BYTES)), me)

    def _true(self, offered: Iterable[tuple[int, bytes]], me: int) -> Seeds:
        """Those that match their commitments, and that the member may know."""
        commitments = _split(self._field(self.scheme.layout.commitments), COMMITMENT_BYTES)
        held = set(self.scheme.held_by(me))
        return {
            index: Seed(seed)
            for index, seed in offered
            if index in held
            and len(seed) == SEED_BYTES
            and Mask(Seed(seed), self.place, index).commitment() == commitments[index]
        }

    def _coefficients(self) -> list[int]:
        stored = _split(self._field(self.scheme.layout.proofs), COEFFICIENT_BYTES)
        return [int.from_bytes(coefficient, "little") for coefficient in stored]

    def _field(self, where: slice) -> bytes:
        return self.data[where].tobytes()


def _split(data: bytes, size: int) -> list[bytes]:
    return [data[start : start + size] for start in range(0, len(data), size)]
