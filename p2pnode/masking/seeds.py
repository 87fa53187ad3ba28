"""Seeds, what follows from them, and their boxes. The primitives are BLAKE3, AES-256 in counter mode and NaCl's box."""

from collections.abc import Callable
from functools import lru_cache
from typing import TypeAlias

import numpy as np
from blake3 import blake3
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from nacl.exceptions import CryptoError
from nacl.public import Box, PrivateKey, PublicKey
from nacl.signing import SigningKey, VerifyKey

from p2pnode.masking.scheme import COMMITMENT_BYTES, KEY_BYTES, SETS_MAX, TAG_BYTES, Place, chunks
from p2pnode.updates.codecs.codec import Bytes

Random: TypeAlias = Callable[[int], bytes]
"""Returns so many fresh, secret bytes. Only simulations pass another than `os.urandom`."""

_ZEROS = memoryview(bytes(2**16))


class Seed(bytes):
    """s_T. It never shows in a log or a traceback."""

    def __repr__(self) -> str:
        return "<seed>"

    __str__ = __repr__


Seeds: TypeAlias = dict[int, Seed]
"""Seeds of one payload, by the index of their set."""


def derive(purpose: str, material: bytes, length: int = KEY_BYTES) -> bytes:
    """Bytes that are independent for each purpose and material."""
    return blake3(material, derive_key_context=f"p2pnode/masking/v1/{purpose}").digest(length)


class Stream:
    """The pseudorandom bytes of a key, which must have no other use."""

    def __init__(self, key: bytes) -> None:
        self._cipher = Cipher(algorithms.AES(key), modes.CTR(bytes(16))).encryptor()

    def fill(self, out: Bytes) -> None:
        """Write the next bytes."""
        if len(out) <= len(_ZEROS):
            self._cipher.update_into(_ZEROS[: len(out)], out.data)
            return
        for chunk in chunks(slice(0, len(out)), len(_ZEROS)):
            self.fill(out[chunk])

    def read(self, nbytes: int) -> Bytes:
        """The next bytes."""
        self.fill(out := np.empty(nbytes, np.uint8))
        return out


class Mask:
    """What the seed of a set yields at a place."""

    def __init__(self, seed: Seed, place: Place, index: int) -> None:
        self.index = index
        self._material = Seed(seed + bytes(place) + bytes([index]))

    def commitment(self) -> bytes:
        return derive("commitment", self._material, COMMITMENT_BYTES)

    def low(self) -> Stream:
        """Four bytes for each entry of r_T: its low 32 bits."""
        return Stream(derive("low", self._material))

    def high(self) -> Stream:
        """`Scheme.high_bytes` for each entry of r_T: a signed number, whose top three bytes shrink to fit b bits."""
        return Stream(derive("high", self._material))

    def rho(self, part: int, t: int) -> list[int]:
        """The coefficients of ρ_T, lowest first. Each has 512 bits, and so is uniform modulo p."""
        data = derive(f"rho {part}", self._material, 64 * t)
        return [int.from_bytes(data[start : start + 64], "little") for start in range(0, len(data), 64)]


class Sender:
    """A one-time X25519 key, for one box to each member."""

    def __init__(self, secret: bytes, place: Place) -> None:
        self._secret, self._place = PrivateKey(secret), place
        self.public_key = bytes(self._secret.public_key)

    def box(self, purpose: str, content: bytes, member: int, public_key: bytes) -> bytes:
        """The content for the member with this Ed25519 key. Zeros if the key is unusable: that must stop no origin."""
        try:
            box = Box(self._secret, _encryption_key(public_key))
        except CryptoError:
            return bytes(len(content) + TAG_BYTES)
        return box.encrypt(content, _nonce(purpose, self._place, member, self.public_key)).ciphertext


def unbox(purpose: str, box: bytes, sender: bytes, place: Place, member: int, secret: bytes) -> bytes:
    """The content of a box for the member with this private Ed25519 key. Empty if the box is false."""
    key = SigningKey(secret).to_curve25519_private_key()
    try:
        return Box(key, PublicKey(sender)).decrypt(box, _nonce(purpose, place, member, sender))
    except CryptoError:
        return b""


@lru_cache(SETS_MAX)
def _encryption_key(public_key: bytes) -> PublicKey:
    return VerifyKey(public_key).to_curve25519_public_key()


def _nonce(purpose: str, place: Place, member: int, sender: bytes) -> bytes:
    return derive(f"nonce {purpose}", bytes(place) + bytes([member]) + sender, Box.NONCE_SIZE)
