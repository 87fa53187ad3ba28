"""Writes a payload: the masked integers, the seeds for each member, and the proofs of the lengths."""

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
    """The payload of x, which `rounding` returned, for the members with these Ed25519 keys.

    Attacks may pass any other integers; y keeps their low bits. Nothing here checks them.

    Args:
        trained: whether the update may be summed. One of length zero never is, as it would hide no other.
            With shared noise, every payload is.
        convinces: the 2t members at which the proofs are computed; by default the first. A true proof is the same for
            any choice. A false one passes at exactly these.
        false_seeds_for: members whose boxes an attack fills with other seeds.
        out: receives the payload, and is returned.
    """
    degree = proof_degree(scheme.t)
    points = list(convinces or range(degree))
    assert (x.shape, len(public_keys), len(set(points))) == ((scheme.entries,), scheme.n, degree)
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
    is_summed = isinstance(scheme, NoisyScheme) or bool(trained and not x[0])
    head = b"".join([bytes([scheme.format, is_summed]), sender.public_key, *commitments, *boxes, *proofs])
    payload[: layout.low.start] = np.frombuffer(head, np.uint8)
    return payload
