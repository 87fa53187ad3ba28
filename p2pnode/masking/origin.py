"""Builds the payload that a member sends under secure aggregation.

The payload holds the masked update, the encrypted mask seeds for each member, and the proofs that the update is not too
long.
"""

import os
from collections.abc import Container, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.masking import proof
from p2pnode.masking.kernels import Rows
from p2pnode.masking.scheme import COEFFICIENT_BYTES, KEY_BYTES, LOW_BYTES, NoisyScheme, Place, Scheme
from p2pnode.masking.seeds import Mask, Random, Seed, Sender, derive
from p2pnode.protocols.committee import proof_degree
from p2pnode.updates.codecs.codec import Bytes


def mask(
    scheme: Scheme,
    place: Place,
    x: NDArray[np.signedinteger[Any]],
    public_keys: Sequence[bytes],
    trained: bool = True,
    random: Random = os.urandom,
    *,
    convinces: Sequence[int] = (),
    false_seeds_for: Container[int] = (),
    out: Bytes | None = None,
) -> Bytes:
    """Masks the integer vector x with fresh seeds, and returns the payload that its sender broadcasts.

    The payload also holds each member's encrypted seeds, and the proofs of the squared norms of x. This function does
    not check x: a simulated attack may pass any integers, of which the masked vector keeps the low bits.

    Args:
        scheme: the parameters of secure aggregation.
        place: the network, the round and the sender.
        x: the integers that `rounding.rounded` or `rounding.with_noise` returned.
        public_keys: the Ed25519 keys of all members, in the order of their indices.
        trained: whether the sender trained, so that its update may go into the sum. An update of length zero never
            does, because it would hide no other update. With shared noise, every update does.
        random: the source of secret random bytes.
        convinces: the 2t members at whose indices the proofs are computed; by default the first 2t. A true proof is the
            same for any choice. A false proof passes the checks of exactly these members.
        false_seeds_for: the members to which a simulated attack sends wrong seeds.
        out: an array that receives the payload and is returned. By default a new one is allocated.
    """
    degree = proof_degree(scheme.t)
    points = list(convinces or range(degree))
    assert (x.shape, len(public_keys), len(set(points))) == ((scheme.entries,), scheme.n, degree)
    # Every payload gets fresh secret bytes. Two vectors under the same masks would reveal their difference.
    fresh = Seed(random(KEY_BYTES) + bytes(place))
    seeds = [Seed(derive("seed", fresh + bytes([index]))) for index in range(len(scheme.sets))]
    masks = [Mask(seed, place, index) for index, seed in enumerate(seeds)]
    sender = Sender(derive("sender", fresh), place)
    payload, layout = np.empty(scheme.nbytes, np.uint8) if out is None else out, scheme.layout
    low, high = payload[layout.low].reshape(-1, LOW_BYTES), payload[layout.high].reshape(-1, scheme.high_bytes)

    def subtract(rows: Rows, chunk: slice) -> None:
        entries = chunk.stop - chunk.start
        rows.x[:entries] = x[chunk]
        rows.subtract(entries)
        low[chunk].ravel()[:] = rows.low[0, : LOW_BYTES * entries]
        high[chunk].ravel()[:] = rows.high[0, : scheme.high_bytes * entries]

    def box(member: int) -> bytes:
        # A member gets only the seeds of the sets without it, so any t members together lack one mask.
        content = b"".join(seeds[index] for index in scheme.held_by(member))
        if member in false_seeds_for:
            content = bytes(len(content))
        return sender.box("payload", content, member, public_keys[member])

    proofs = (
        coefficient.to_bytes(COEFFICIENT_BYTES, "little")
        for part, values in zip(scheme.parts, proof.evaluate(scheme, masks, points, subtract), strict=True)
        for coefficient in proof.interpolate(points, values, part.squared_length)
    )
    commitments, boxes = (each.commitment() for each in masks), map(box, range(scheme.n))
    # x[0] is the vote for the length zero. Such an update would count towards the size of a sum, but hide nothing.
    is_summed = isinstance(scheme, NoisyScheme) or bool(trained and not x[0])
    head = b"".join([bytes([scheme.format, is_summed]), sender.public_key, *commitments, *boxes, *proofs])
    payload[: layout.low.start] = np.frombuffer(head, np.uint8)
    return payload
