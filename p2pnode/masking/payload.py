"""Reads and checks a peer's masked update under secure aggregation.

A member decrypts its mask seeds from the payload, checks the proofs of the update's norm, and passes seeds on to
members that received false ones.
"""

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
    """A member's masked update in well-formed bytes, with the methods by which a peer checks it and obtains its mask
    seeds.

    Create it with `parse`. No bytes that a peer sends can make a method raise.

    Args:
        scheme: the parameters of secure aggregation.
        place: the network, round and sender for which the sender signed the bytes.
        data: the bytes of the payload.
    """

    scheme: Scheme
    place: Place
    data: Bytes = field(repr=False)

    @classmethod
    def parse(cls, scheme: Scheme, place: Place, data: Bytes) -> Payload | None:
        """Returns a peer's bytes as a `Payload`, or None if they are malformed. The masked vector is not copied.

        This checks only the size, the format and the ranges of fields, so all members get the same answer. `check`
        verifies the seeds and the proofs.
        """
        # With shared noise, no sender may stay out of the sum, because the privacy guarantee counts on n−f payloads.
        statements = (1,) if isinstance(scheme, NoisyScheme) else (0, 1)
        if data.shape != (scheme.nbytes,) or data[0] != scheme.format or data[1] not in statements:
            return None
        payload = cls(scheme, place, data)
        return payload if max(payload._coefficients()) < proof.PRIME else None

    @property
    def trained(self) -> bool:
        """The sender's statement that it trained, so that its update belongs in the round's sum. No peer can check
        it.
        """
        return bool(self.data[1])

    def own_seeds(self, me: int, secret: bytes) -> Seeds:
        """Decrypts the mask seeds that the payload carries for member `me`, and returns those that match their
        commitments.

        `secret` is that member's private Ed25519 key. The result is keyed by set, and is empty if the decryption fails.
        """
        box = _split(self._field(self.scheme.layout.boxes), self.scheme.box_bytes)[me]
        content = unbox("payload", box, self._field(self.scheme.layout.sender), self.place, me, secret)
        return self._true(zip(self.scheme.held_by(me), _split(content, SEED_BYTES), strict=False), me)

    def check(self, me: int, seeds: Seeds) -> bool:
        """Returns whether member `me` may confirm (echo) this masked update, given the mask `seeds` that it has.

        The member must have the true seeds of all sets that do not contain it, and both proofs of the squared norms
        must hold at its own index. A failed check proves nothing to other members.
        """
        scheme, held = self.scheme, self.scheme.held_by(me)
        if sorted(self._true(seeds.items(), me)) != held:
            return False
        low, high = self.data[scheme.layout.low], self.data[scheme.layout.high]

        def copy(rows: Rows, chunk: slice) -> None:
            for row, plane, width in ((rows.low[0], low, LOW_BYTES), (rows.high[0], high, scheme.high_bytes)):
                row[: width * (chunk.stop - chunk.start)] = part = plane[width * chunk.start : width * chunk.stop]
                scratch.touched(part)

        computed = proof.evaluate(scheme, [Mask(seeds[index], self.place, index) for index in held], [me], copy)
        # The checker supplies each leading coefficient itself, so a proof can hold only for the required squared norm.
        coefficients, each = self._coefficients(), proof_degree(scheme.t)
        return computed == [
            [proof.value_at([*coefficients[number * each :][:each], part.squared_length], me)]
            for number, part in enumerate(scheme.parts)
        ]

    def seal(self, seeds: Seeds, asker: int, public_key: bytes, random: Random = os.urandom) -> bytes:
        """Returns the encrypted answer to a member that asks for this payload's mask seeds.

        The answer holds those of `seeds` that the member with the index `asker` may know. Only the owner of the Ed25519
        key `public_key` can decrypt it.
        """
        # The asker never gets the seed of a set that contains it: that seed alone hides the update from that set.
        content = b"".join(bytes([index]) + seeds[index] for index in self.scheme.held_by(asker) if index in seeds)
        sender = Sender(random(KEY_BYTES), self.place)
        return sender.public_key + sender.box("answer", content, asker, public_key)

    def unseal(self, sealed: bytes, me: int, secret: bytes) -> Seeds:
        """Decrypts a peer's answer to a request for this payload's mask seeds, and returns those that match their
        commitments.

        `me` and `secret` are the receiver's index and private Ed25519 key. A malformed answer gives no seeds.
        """
        if not KEY_BYTES + TAG_BYTES <= len(sealed) <= self.scheme.sealed_bytes_max:
            return {}
        content = unbox("answer", sealed[KEY_BYTES:], sealed[:KEY_BYTES], self.place, me, secret)
        return self._true(((entry[0], entry[1:]) for entry in _split(content, 1 + SEED_BYTES)), me)

    def _true(self, offered: Iterable[tuple[int, bytes]], me: int) -> Seeds:
        """Returns the offered mask seeds that match the payload's commitments and that member `me` may know, keyed by
        set.
        """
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
        """Returns the coefficients of the payload's two proof polynomials, each lowest first and without its leading
        one.
        """
        stored = _split(self._field(self.scheme.layout.proofs), COEFFICIENT_BYTES)
        return [int.from_bytes(coefficient, "little") for coefficient in stored]

    def _field(self, where: slice) -> bytes:
        return self.data[where].tobytes()


def _split(data: bytes, size: int) -> list[bytes]:
    return [data[start : start + size] for start in range(0, len(data), size)]
