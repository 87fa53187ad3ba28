"""Computes the common random value, the *coin*, of a round with shared noise, and uses it to scramble each member's
noise.

The coin flips the signs of a member's noise and rotates its coordinates. Honest noise keeps its distribution, but a
vector that an attacker sent as noise loses its direction.

Compute shares of the coin only for the payloads that a round has decided. An attacker that knows the coin earlier can
aim its noise.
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
    """Returns one share of a round's common coin: a hash of the mask seeds that all payloads have for the set `index`.

    `payloads` are the round's decided payloads, and `seeds` their seeds, both keyed by sender. The members of the set
    lack the honest senders' seeds for it, so they cannot compute this share.
    """
    parts = (seeds[origin][index] + bytes(payloads[origin].place) + bytes([index]) for origin in sorted(payloads))
    return derive("coin share", b"".join(parts))


def toss(shares: Iterable[bytes], updates: Iterable[bytes]) -> bytes:
    """Returns a round's common coin: a hash of the coin's shares and of the digests of the decided updates.

    `shares` must come in the order of all sets, and `updates` in the order of their senders. Because the digests are
    included, even an attacker that has all seeds cannot first learn the coin and then choose its noise.
    """
    return derive("coin", b"".join([*shares, *updates]))


class Turn:
    """The random sign flips and the cyclic shift of coordinates that a round's coin applies to one member's share of
    noise.

    Gaussian noise keeps its distribution under them, but a vector that an attacker sent as noise loses its direction.
    `place` names the network, the round and the member.
    """

    def __init__(self, scheme: NoisyScheme, coin: bytes, place: Place) -> None:
        assert coin
        self._scheme, material = scheme, coin + bytes(place)
        bits = Stream(derive("signs", material)).read(-(-scheme.length // 8))
        self.signs = 1 - 2 * np.unpackbits(bits, count=scheme.length, bitorder="little").view(np.int8)
        self.rotation = int.from_bytes(derive("rotation", material, _ROTATION_BYTES), "little") % scheme.length

    def fold(self, entries: NDArray[Any]) -> NDArray[np.uint32]:
        """Returns the gradient half of a vector plus its noise half with flipped signs and shifted coordinates, modulo
        2³².

        `entries` holds the low 32 bits of all entries of a masked vector or of a mask. The operation is linear, so the
        masks still cancel if it is applied to both. The result has one entry for each parameter.
        """
        words = entries.view(np.int32)
        folded: NDArray[np.int32] = np.roll(words[self._scheme.noise] * self.signs, self.rotation)
        folded += words[self._scheme.update]
        return folded.view(np.uint32)
