"""The bytes that begin each WebSocket at a relay: its challenge, the site's request, and its verdict. Pure.

A request proves the token and a key, for this one challenge. The token itself never travels, so neither a listener on
`ws://` nor a proxy's log learns it.
"""

import hmac
import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Self

import blake3

from p2pnode.config.identity.keys import NodeKey, SignatureVerifier
from p2pnode.protocols.header import PeerId

PATH = "/v1/relay"

CHUNK_BYTES_MAX = 128 * 1024
"""Of one WebSocket message."""

ID_BYTES = 32
"""Of a challenge, a key, a place and a call's number."""

TICK, TICK_S = b"\0", 5.0
"""The relay sends this to a listener at these intervals, and the listener returns it."""

_DOMAIN = b"p2pnode/relay/v1\0"
_FIELDS = struct.Struct(f">B{ID_BYTES}s{ID_BYTES}s{ID_BYTES}s")
_PROOFS = struct.Struct(">32s64s")
"""MAC by the token, and signature by the key."""


class RelayRequest(IntEnum):
    """What a site asks of the relay."""

    CHECK = 0
    LISTEN = 1
    CALL = 2
    ANSWER = 3


class RelayAnswer(IntEnum):
    """The relay's answer, one byte."""

    GRANTED = 0
    REFUSED = 1
    FULL = 2
    ABSENT = 3
    DECLINED = 4
    UNANSWERED = 5


@dataclass(frozen=True, slots=True)
class Request:
    """A site's first message.

    Args:
        key: the site's own.
        place: tells apart the listeners of one key; see `place_of`.
        target: the key to call, or the number of the call to answer.
    """

    wish: RelayRequest
    key: bytes
    place: bytes
    target: bytes = bytes(ID_BYTES)

    def encode(self, challenge: bytes, token: str, identity: NodeKey) -> bytes:
        fields = _FIELDS.pack(self.wish, self.key, self.place, self.target)
        mac = _mac(token, challenge, fields)
        return fields + _PROOFS.pack(mac, identity.sign(_DOMAIN + mac))

    @classmethod
    def verified(cls, data: bytes, challenge: bytes, token: str) -> Self | None:
        """The request; None unless it proves the token and its key. A stranger costs one hash."""
        if len(data) != _FIELDS.size + _PROOFS.size:
            return None
        wish, key, place, target = _FIELDS.unpack_from(data)
        mac, signature = _PROOFS.unpack_from(data, _FIELDS.size)
        if not hmac.compare_digest(mac, _mac(token, challenge, data[: _FIELDS.size])) or wish > max(RelayRequest):
            return None
        signed = SignatureVerifier([key])(PeerId(0), _DOMAIN + mac, signature)
        return cls(RelayRequest(wish), key, place, target) if signed else None


def place_of(location: str, room: bytes) -> bytes:
    """The place of a listener that reaches the relay at this `RelayUrl.location`.

    The location is signed with it. So a false relay that passes a site's request on to the true one gets another place
    there than the site's own.
    """
    return blake3.blake3(location.encode() + b"\0" + room).digest()


def _mac(token: str, challenge: bytes, fields: bytes) -> bytes:
    return hmac.digest(token.encode(), _DOMAIN + challenge + fields, "sha256")
