"""The record of a round's log from which a member computes its pieces again. All seeds in it are in boxes for it.

It has the number of pieces and their digests, and then a `Head` for each summed update. The log checks its digest.
With shared noise, these come first: a zero, and likewise the number of the member's shares, the shares and the coin.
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


class CoinRecord(NamedTuple):
    """The member's shares of a round's coin, and the coin. Both are empty without shared noise."""

    shares: tuple[Digest, ...] = ()
    coin: bytes = b""


def pack(pieces: Sequence[Digest], heads: Sequence[Head], toss: CoinRecord | None = None) -> Payload:
    tossed = [bytes([0, len(toss.shares)]), *toss.shares, toss.coin] if toss is not None and toss.coin else []
    parts = (_LENGTHS.pack(origin, len(data), len(sealed)) + data + sealed for origin, data, sealed in heads)
    return np.frombuffer(b"".join([*tossed, bytes([len(pieces)]), *pieces, *parts]), np.uint8)


def toss_in(record: Payload) -> CoinRecord:
    if record[0]:
        return CoinRecord()
    shares, rest = _digests(record[1:])
    return CoinRecord(shares, rest[:DIGEST_BYTES].tobytes())


def pieces_in(record: Payload) -> tuple[Digest, ...]:
    return _digests(_after_toss(record))[0]


def heads_in(record: Payload) -> Iterator[Head]:
    rest = _digests(_after_toss(record))[1]
    while len(rest):
        origin, nbytes, sealed_bytes = _LENGTHS.unpack_from(rest.data)
        _, data, sealed, rest = np.split(rest, np.cumsum([_LENGTHS.size, nbytes, sealed_bytes]))
        yield Head(origin, data.tobytes(), sealed.tobytes())


def _after_toss(record: Payload) -> Payload:
    return record if record[0] else _digests(record[1:])[1][DIGEST_BYTES:]


def _digests(data: Payload) -> tuple[tuple[Digest, ...], Payload]:
    """The digests after their number, and the bytes that follow."""
    end = 1 + DIGEST_BYTES * int(data[0])
    return tuple(digest.tobytes() for digest in data[1:end].reshape(-1, DIGEST_BYTES)), data[end:]
