"""Defines headers, which name a vector by its slot and digest, and the statements that members sign about them.

Statements are fixed-width integers in a fixed order, so each header has exactly one encoding. Proposals and echoes
carry different domain prefixes, so a signature on one is never valid for the other.
"""

import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple, NewType, Protocol

PeerId = NewType("PeerId", int)
"""A member's index in the genesis, 0 … n−1."""

DIGEST_BYTES = 32
NETWORK_BYTES = 32
SIGNATURE_BYTES = 64

Digest = bytes
Signature = bytes

FLOAT32 = 1
"""The code in a header for a vector of IEEE 754 binary32 numbers, little endian."""

BFLOAT16 = 2
"""The code in a header for a vector of bfloat16 numbers, little endian.

Each is the upper half of a binary32 number, so it has the same range with 8 significant bits.
"""

FLOAT16 = 3
"""The code in a header for a vector of IEEE 754 binary16 numbers, little endian: 11 significant bits, up to 65504."""

INT8 = 4
"""The code in a header for a vector of 8-bit integers, in which each block of integers shares one scale."""

STEP_MAX = 2**63 - 1
LENGTH_MAX = 2**40

_STATEMENT = struct.Struct(f">{NETWORK_BYTES}sIQBHBQ{DIGEST_BYTES}s")
_PROPOSAL_DOMAIN = b"p2pnode/proposal/v1\0"
_ECHO_DOMAIN = b"p2pnode/echo/v1\0"


class Slot(NamedTuple):
    """The triple (step, exchange, sub-round) that names a broadcast. Each member may send one vector in each slot.

    Slots compare in the order in which the protocol runs.

    Args:
        step: The learning step, from 0.
        exchange: The exchange within the step's recipe, from 0.
        sub_round: The sub-round of that exchange's averaging agreement, from 0.
    """

    step: int
    exchange: int = 0
    sub_round: int = 0

    @property
    def slot_key(self) -> str:
        """Returns the slot's three numbers as text, for use in the key under which a signer records a statement."""
        return f"{self.step} {self.exchange} {self.sub_round}"


@dataclass(frozen=True)
class Header:
    """The description of a vector that members sign in place of the vector itself.

    Args:
        network: The hash of the genesis.
        origin: The member that broadcasts the vector.
        slot: The slot for which the vector is broadcast.
        dtype: The code of the elements' type, such as `FLOAT32`.
        length: The number of elements.
        digest: The BLAKE3 hash of the vector's bytes.
    """

    network: bytes
    origin: PeerId
    slot: Slot
    dtype: int
    length: int
    digest: Digest

    def _statement(self, domain: bytes) -> bytes:
        slot = self.slot
        return domain + _STATEMENT.pack(
            self.network, self.origin, slot.step, slot.exchange, slot.sub_round, self.dtype, self.length, self.digest
        )

    def proposal(self) -> SigningRequest:
        """Returns the statement that the origin signs to say that this is its only vector for the slot."""
        return self._proposal

    def echo(self) -> SigningRequest:
        """Returns the statement that a member signs to say that it holds this header's vector.

        By it, the member also promises to echo no other header of this origin and slot.
        """
        return self._echo

    # The two statements are cached, because each message of a broadcast needs one of them again.

    @cached_property
    def _proposal(self) -> SigningRequest:
        return SigningRequest(self.slot.step, f"proposal {self.slot.slot_key}", self._statement(_PROPOSAL_DOMAIN))

    @cached_property
    def _echo(self) -> SigningRequest:
        return SigningRequest(self.slot.step, f"echo {self.origin} {self.slot.slot_key}", self._statement(_ECHO_DOMAIN))


@dataclass(frozen=True, slots=True)
class SignedHeader:
    """A header with its origin's signature on `header.proposal()`."""

    header: Header
    signature: Signature


@dataclass(frozen=True, slots=True)
class SigningRequest:
    """A statement that a member is asked to sign, with the key under which it signs at most one statement.

    Args:
        step: The step to which the statement belongs. A signer may forget it once it refuses to sign in that step.
        slot_key: The key. It names the kind of statement, the slot and, for echoes, the origin.
        statement: The bytes to sign.
        exclusive: False for a statement that contradicts no other, which a signer need not remember.
    """

    step: int
    slot_key: str
    statement: bytes
    exclusive: bool = field(default=True, compare=False)


class Signer(Protocol):
    """The interface of an object that signs as one member, and never signs two different statements under one key."""

    def sign(self, request: SigningRequest) -> Signature | None:
        """Returns the signature on the statement, or None if another one was signed or reserved under the same key."""

    def reserve(self, request: SigningRequest) -> bool:
        """Binds the request's key to its statement without signing it, so that no other can be signed under that key.

        Returns False if the signer refuses, as it would in `sign`.
        """

    def reserved(self, slot_key: str) -> bytes | None:
        """Returns the statement that was signed or reserved under this key, also before a restart, or None."""


BATCH_MAX = 8
"""The most statements that one signature covers. Larger batches would make certificates longer, and save little."""

type SignBatch = Callable[[list[SigningRequest]], None]
"""A function that signs several statements at once, so that the next calls of `Signer.sign` find them signed."""


class Verify(Protocol):
    """The interface of a function that returns whether a signature on a statement is a given member's."""

    def __call__(self, member: PeerId, statement: bytes, signature: Signature, /) -> bool: ...
