"""The record of a round's log from which a member computes its pieces again. All seeds in it are in boxes for it.

It has the number of pieces and their digests, and then a `Head` for each summed update. The log checks its digest.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from p2pnode.node.rounds.replica import Payload
from p2pnode.protocols.header import DIGEST_BYTES, Digest, PeerId

_LENGTHS = struct.Struct("<HII")


class Head(NamedTuple):
    """An update's bytes before y. `sealed` has the seeds that peers passed on, if the origin gave false ones."""

    origin: PeerId
    data: bytes
    sealed: bytes


def pack(pieces: Sequence[Digest], heads: Sequence[Head]) -> Payload:
    parts = (_LENGTHS.pack(origin, len(data), len(sealed)) + data + sealed for origin, data, sealed in heads)
    return np.frombuffer(b"".join([bytes([len(pieces)]), *pieces, *parts]), np.uint8)


def pieces_in(record: Payload) -> tuple[Digest, ...]:
    return tuple(digest.tobytes() for digest in record[1 : _heads_start(record)].reshape(-1, DIGEST_BYTES))


def heads_in(record: Payload) -> Iterator[Head]:
    rest = record[_heads_start(record) :]
    while len(rest):
        origin, nbytes, sealed_bytes = _LENGTHS.unpack_from(rest.data)
        _, data, sealed, rest = np.split(rest, np.cumsum([_LENGTHS.size, nbytes, sealed_bytes]))
        yield Head(origin, data.tobytes(), sealed.tobytes())


def _heads_start(record: Payload) -> int:
    return 1 + DIGEST_BYTES * int(record[0])
