"""Headers, which name a vector by its slot and digest, and the statements that members sign about them.

Statements are fixed-width integers in a fixed order, so each header has exactly one encoding. Proposals and echoes
carry different domain prefixes, so a signature on one is never valid for the other.
"""

import struct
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
"""Wire code of IEEE 754 binary32, little endian."""

BFLOAT16 = 2
"""Wire code of the upper half of binary32, little endian: the same range with 8 significant bits."""

FLOAT16 = 3
"""Wire code of IEEE 754 binary16, little endian: 11 significant bits, up to 65504."""

INT8 = 4
"""Wire code of 8-bit integers, of which each block has a common scale."""

STEP_MAX = 2**63 - 1
LENGTH_MAX = 2**40

_STATEMENT = struct.Struct(f">{NETWORK_BYTES}sIQBHBQ{DIGEST_BYTES}s")
_PROPOSAL_DOMAIN = b"p2pnode/proposal/v1\0"
_ECHO_DOMAIN = b"p2pnode/echo/v1\0"


class Slot(NamedTuple):
    """A place for one vector per member, in the order in which the protocol runs.

    Args:
        step: learning step, from 0.
        exchange: exchange within the step's recipe, from 0.
        sub_round: sub-round of that exchange's averaging agreement, from 0.
    """

    step: int
    exchange: int = 0
    sub_round: int = 0

    @property
    def slot_key(self) -> str:
        """The slot's part of a `SigningRequest.slot_key`."""
        return f"{self.step} {self.exchange} {self.sub_round}"


@dataclass(frozen=True)
class Header:
    """The name of a vector.

    `dtype` is the wire code of its elements, and `digest` the BLAKE3 of its bytes.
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

    def proposal(self) -> "SigningRequest":
        """The origin's signature: this is my only vector for the slot."""
        return self._proposal

    def echo(self) -> "SigningRequest":
        """A member's signature: I hold the vector, and echo no other header of this origin and slot."""
        return self._echo

    # Each message of a broadcast needs one of them again.

    @cached_property
    def _proposal(self) -> "SigningRequest":
        return SigningRequest(self.slot.step, f"proposal {self.slot.slot_key}", self._statement(_PROPOSAL_DOMAIN))

    @cached_property
    def _echo(self) -> "SigningRequest":
        return SigningRequest(self.slot.step, f"echo {self.origin} {self.slot.slot_key}", self._statement(_ECHO_DOMAIN))


@dataclass(frozen=True, slots=True)
class SignedHeader:
    """A header with its origin's signature on `header.proposal()`."""

    header: Header
    signature: Signature


@dataclass(frozen=True, slots=True)
class SigningRequest:
    """A statement to sign. A member signs at most one statement per key.

    `slot_key` names the kind of statement, the slot and, for echoes, the origin. A statement that contradicts no other
    is not `exclusive`, so a signer need not remember it.
    """

    step: int
    slot_key: str
    statement: bytes
    exclusive: bool = field(default=True, compare=False)


class Signer(Protocol):
    """Signs as one member, and never two different statements for one key."""

    def sign(self, request: SigningRequest) -> Signature | None:
        """The signature, or None if another statement was signed or reserved for the same key."""

    def reserve(self, request: SigningRequest) -> bool:
        """Commit to a statement without signing it. False if `sign` would return None."""

    def reserved(self, slot_key: str) -> bytes | None:
        """The statement signed or reserved for this key, also before a restart."""


class Verify(Protocol):
    """Checks a member's signature on a statement."""

    def __call__(self, member: PeerId, statement: bytes, signature: Signature, /) -> bool: ...
