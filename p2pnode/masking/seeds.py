"""Derives masks and commitments from secret seeds, and encrypts seeds for the members that may know them.

The primitives are BLAKE3 for derivations, AES-256 in counter mode for masks, and NaCl's box for encryption.
"""

from collections.abc import Callable
from functools import lru_cache

import numpy as np
from blake3 import blake3
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from nacl.exceptions import CryptoError
from nacl.public import Box, PrivateKey, PublicKey
from nacl.signing import SigningKey, VerifyKey

from p2pnode.masking.scheme import COMMITMENT_BYTES, KEY_BYTES, SETS_MAX, TAG_BYTES, Place, chunks
from p2pnode.updates.codecs.codec import Bytes

type Random = Callable[[int], bytes]
"""The type of a function that returns the requested number of fresh, secret random bytes.

A real node always uses `os.urandom`. Only simulations pass another function.
"""

_ZEROS = memoryview(bytes(2**16))


class Seed(bytes):
    """Secret bytes, such as the seed s_T of a mask, that print as "<seed>", so that no log or traceback shows them."""

    def __repr__(self) -> str:
        return "<seed>"

    __str__ = __repr__


type Seeds = dict[int, Seed]
"""The mask seeds of one payload that a member knows, keyed by the index of the set of members to which each belongs."""


def derive(purpose: str, material: bytes, length: int = KEY_BYTES) -> bytes:
    """Derives `length` pseudorandom bytes from the key `material`, with BLAKE3's key derivation.

    The same arguments always give the same bytes. The results for different purposes or materials are independent.
    """
    return blake3(material, derive_key_context=f"p2pnode/masking/v1/{purpose}").digest(length)


class Stream:
    """A stream of pseudorandom bytes that a key determines: the keystream of AES-256 in counter mode.

    The counter always starts at zero, so the key must have no other use.
    """

    def __init__(self, key: bytes) -> None:
        self._cipher = Cipher(algorithms.AES(key), modes.CTR(bytes(16))).encryptor()

    def fill(self, out: Bytes) -> None:
        """Fills `out` with the next bytes of the pseudorandom stream."""
        if len(out) <= len(_ZEROS):
            self._cipher.update_into(_ZEROS[: len(out)], out.data)
            return
        for chunk in chunks(slice(0, len(out)), len(_ZEROS)):
            self.fill(out[chunk])

    def read(self, nbytes: int) -> Bytes:
        """Returns the next `nbytes` bytes of the pseudorandom stream as a new array."""
        self.fill(out := np.empty(nbytes, np.uint8))
        return out


class Mask:
    """The values that one secret seed yields for one payload: the mask r_T, the seed's commitment, and the blinding of
    the proofs.

    Args:
        seed: the seed s_T of a set T of members.
        place: the payload's network, round and sender. The same seed gives unrelated values at any other place.
        index: the index of T in `Scheme.sets`.
    """

    def __init__(self, seed: Seed, place: Place, index: int) -> None:
        self.index = index
        self._material = Seed(seed + bytes(place) + bytes([index]))

    def commitment(self) -> bytes:
        """Returns the hash that commits the sender to this seed. It is public, and lets members check a seed that they
        receive.
        """
        return derive("commitment", self._material, COMMITMENT_BYTES)

    def low(self) -> Stream:
        """Returns a new stream of the mask's low parts: four bytes for each entry, which are its low 32 bits."""
        return Stream(derive("low", self._material))

    def high(self) -> Stream:
        """Returns a new stream of the mask's high parts: `Scheme.high_bytes` bytes for each entry, above its low 32
        bits.

        These bytes form a signed number. Its top three bytes are shifted right when they are used, so that the entry
        has `Scheme.mask_bits` bits.
        """
        return Stream(derive("high", self._material))

    def rho(self, part: int, t: int) -> list[int]:
        """Returns the t coefficients, lowest first, of the pseudorandom polynomial ρ_T that blinds the proof of one
        part's norm.

        `part` is the index in `Scheme.parts`. Each coefficient has 512 bits, so it is practically uniform modulo the
        proofs' prime of 255 bits.
        """
        data = derive(f"rho {part}", self._material, 64 * t)
        return [int.from_bytes(data[start : start + 64], "little") for start in range(0, len(data), 64)]


class Sender:
    """A one-time X25519 key with which a node encrypts mask seeds for members, in at most one NaCl box for each.

    The nonce follows from the purpose, the place, the receiver and this key, so a second box of one purpose for the
    same member would repeat a nonce.
    """

    def __init__(self, secret: bytes, place: Place) -> None:
        self._secret, self._place = PrivateKey(secret), place
        self.public_key = bytes(self._secret.public_key)

    def box(self, purpose: str, content: bytes, member: int, public_key: bytes) -> bytes:
        """Encrypts `content` for the member with this index and Ed25519 public key, and returns the ciphertext.

        If the member's key is unusable for encryption, the result is zeros of the same size. One member's bad key must
        not stop the others from sending their updates.
        """
        try:
            box = Box(self._secret, _encryption_key(public_key))
        except CryptoError:
            return bytes(len(content) + TAG_BYTES)
        return box.encrypt(content, _nonce(purpose, self._place, member, self.public_key)).ciphertext


def unbox(purpose: str, box: bytes, sender: bytes, place: Place, member: int, secret: bytes) -> bytes:
    """Decrypts a box from `Sender.box`, and returns its content, or empty bytes if the box fails authentication.

    Args:
        purpose: the purpose for which the box was made, "payload" or "answer".
        box: the ciphertext.
        sender: the sender's one-time public key.
        place: the network, round and origin of the payload whose seeds the box holds.
        member: the receiver's index among the members.
        secret: the receiver's private Ed25519 key.
    """
    key = SigningKey(secret).to_curve25519_private_key()
    try:
        return Box(key, PublicKey(sender)).decrypt(box, _nonce(purpose, place, member, sender))
    except CryptoError:
        return b""


@lru_cache(SETS_MAX)
def _encryption_key(public_key: bytes) -> PublicKey:
    return VerifyKey(public_key).to_curve25519_public_key()


def _nonce(purpose: str, place: Place, member: int, sender: bytes) -> bytes:
    """Returns the nonce of a box. It binds the box to its purpose, place and receiver, so a copy opens nowhere else."""
    return derive(f"nonce {purpose}", bytes(place) + bytes([member]) + sender, Box.NONCE_SIZE)
