"""The coin of a round with shared noise, and how it turns an origin's noise.

Compute shares only of a round's decision. An attacker that knows the coin earlier can aim its noise.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.masking.payload import Payload
from p2pnode.masking.scheme import NoisyScheme, Place
from p2pnode.masking.seeds import Seeds, Stream, derive

_ROTATION_BYTES = 16


def share(payloads: Mapping[int, Payload], seeds: Mapping[int, Seeds], index: int) -> bytes:
    """Of the set with this index. Its members lack the seeds of the honest origins, so they cannot compute it."""
    parts = (seeds[origin][index] + bytes(payloads[origin].place) + bytes([index]) for origin in sorted(payloads))
    return derive("coin share", b"".join(parts))


def toss(shares: Iterable[bytes], updates: Iterable[bytes]) -> bytes:
    """The coin, from the shares of all sets and the digests of the decided updates, each in their order.

    With the digests, even an attacker that has all seeds cannot first learn the coin and then choose its noise.
    """
    return derive("coin", b"".join([*shares, *updates]))


class Turn:
    """The signs and the rotation that a coin gives to the noise at a place. Normal noise keeps its law under them."""

    def __init__(self, scheme: NoisyScheme, coin: bytes, place: Place) -> None:
        assert coin
        self._scheme, material = scheme, coin + bytes(place)
        bits = Stream(derive("signs", material)).read(-(-scheme.length // 8))
        self.signs = 1 - 2 * np.unpackbits(bits, count=scheme.length, bitorder="little").view(np.int8)
        self.rotation = int.from_bytes(derive("rotation", material, _ROTATION_BYTES), "little") % scheme.length

    def fold(self, entries: NDArray[Any]) -> NDArray[np.uint32]:
        """The gradient plus the turned noise, modulo 2³², from the low words of all entries of y or of a mask."""
        words = entries.view(np.int32)
        folded = np.roll(words[self._scheme.noise] * self.signs, self.rotation)
        folded += words[self._scheme.update]
        return folded.view(np.uint32)
