"""The requests of a site and the founder's replies. Each is JSON after its length in four bytes, big endian.

They travel inside TLS to the founder's key. They hold no code and no paths. A refusal is a word from a fixed list, so
the founder cannot put instructions on a site's screen.
"""

import asyncio
import json
from typing import Annotated, Literal

from pydantic import Field

from p2pnode.config.genesis import Digest, Member, Name
from p2pnode.config.identity.keys import NodeKey, SignatureVerifier
from p2pnode.config.relay_url import RELAYS_MAX, RelayText
from p2pnode.config.settings import Settings, check
from p2pnode.errors import ConfigError, Malformed
from p2pnode.legacy.formats import Format
from p2pnode.node.membership.founding.invitation import SECRET_BYTES
from p2pnode.node.membership.founding.terms import START_BYTES_MAX
from p2pnode.protocols.committee import MEMBERS_MAX
from p2pnode.protocols.header import PeerId
from p2pnode.system.user_files import RECORD_FILE_BYTES_MAX

FORMAT = Format("founding message", 2)

REQUEST_BYTES_MAX = 2**15
REPLY_BYTES_MAX = RECORD_FILE_BYTES_MAX

PAST_MAX = 256
"""Networks that two sites compare."""

MEMBERS_SECRET = bytes(SECRET_BYTES)
"""Stands for the secret among members, whose keys admit them."""

ROOM = b"founding"
"""Where the founder listens at a relay, beside any node of the same key."""

_LENGTH_BYTES = 4

Kind = Literal["offer", "past", "start", "accept", "reveal", "confirm"]
Refusal = Literal["unknown", "used", "expired", "changed", "card", "version", "left-out", "redrawn", "repeated"]

_Names = Annotated[tuple[Name, ...], Field(max_length=MEMBERS_MAX, strict=False, fail_fast=True)]
_Past = Annotated[dict[Digest, Annotated[int, Field(ge=0)]], Field(max_length=PAST_MAX)]


class Request(Settings):
    """What a site asks.

    Args:
        kind: "start" asks for the bytes of the initial weights, which follow the reply.
        key, proof: the site's public key, and its signature on `statement`.
        terms: the digest of the offer that the site means, in all but the request for it.
        card: with which it accepts.
        pledge: with which it accepts a network with circles; see `draw`.
        share, lot: what it reveals, and for which lot.
        past: its steps in the networks that it had with the founder; see `past`.
    """

    version: int = FORMAT.version
    kind: Kind
    secret: Annotated[str, Field(pattern=r"^[0-9a-f]{32}$", repr=False)]
    key: Digest
    proof: Annotated[str, Field(pattern=r"^[0-9a-f]{128}$")]
    terms: Digest | None = None
    card: Member | None = None
    pledge: Digest | None = None
    share: Digest | None = None
    lot: Digest | None = None
    past: _Past = Field(default_factory=dict)

    @classmethod
    def signed(
        cls, kind: Kind, site: NodeKey, founder: bytes, secret: bytes, terms: str | None, card: Member | None = None
    ) -> Request:
        proof = site.sign(_statement(founder, secret)).hex()
        return cls(kind=kind, secret=secret.hex(), key=site.public_key.hex(), proof=proof, terms=terms, card=card)

    def is_signed_for(self, founder: bytes) -> bool:
        """Whether the sender has the private key. No other founder can use its proof."""
        statement = _statement(founder, bytes.fromhex(self.secret))
        return SignatureVerifier([bytes.fromhex(self.key)])(PeerId(0), statement, bytes.fromhex(self.proof))


class Reply(Settings):
    """What the founder answers.

    Args:
        genesis: the draft of an offer; after an acceptance the final one, once all have accepted.
        start_bytes, start_digest: of the offer's initial weights.
        waiting: the sites that have not accepted; after a confirmation, those that have not confirmed.
        renewed, relays, running: of an offer; see `Terms`.
        lot: once all have accepted a network with circles; see `draw`.
        shares: from which the final genesis has its deal.
        past: the founder's steps in the networks that it had with the site.
    """

    version: int = FORMAT.version
    refusal: Refusal | None = None
    genesis: dict[str, object] | None = None
    start_bytes: Annotated[int, Field(ge=0, le=START_BYTES_MAX)] = 0
    start_digest: Digest | None = None
    waiting: _Names = ()
    renewed: _Names = ()
    relays: Annotated[tuple[RelayText, ...], Field(max_length=RELAYS_MAX, strict=False, fail_fast=True)] = ()
    running: dict[str, object] | None = None
    lot: Digest | None = None
    shares: Annotated[tuple[Digest, ...], Field(max_length=MEMBERS_MAX, strict=False, fail_fast=True)] = ()
    past: _Past = Field(default_factory=dict)


class OtherVersion(Malformed):
    """The other side runs a release with another version of these messages."""


def encode(message: Request | Reply) -> bytes:
    data = message.model_dump_json().encode()
    return len(data).to_bytes(_LENGTH_BYTES) + data


def decode[Message: (Request, Reply)](kind: type[Message], data: bytes) -> Message:
    """The message in these bytes, which lack the length.

    Raises:
        Malformed: if they hold none.
    """
    try:
        values = json.loads(data)
        if not isinstance(values, dict):
            raise Malformed("a message is a JSON object")
        if not FORMAT.knows(values.get("version")):
            raise OtherVersion("a message of another release")
        return check(kind, values, "a message")
    except (ValueError, RecursionError, ConfigError) as error:
        raise Malformed(str(error)[:300]) from error


async def receive[Message: (Request, Reply)](kind: type[Message], reader: asyncio.StreamReader) -> Message:
    """Read one message.

    Raises:
        Malformed: if it is none, or too long.
        OSError, EOFError: if the connection ends.
    """
    length = int.from_bytes(await reader.readexactly(_LENGTH_BYTES))
    if length > (most := REQUEST_BYTES_MAX if kind is Request else REPLY_BYTES_MAX):
        raise Malformed(f"a message of {length:,} bytes; the maximum is {most:,}")
    return decode(kind, await reader.readexactly(length))


def _statement(founder: bytes, secret: bytes) -> bytes:
    return b"p2pnode/founding/v1\0" + founder + secret
