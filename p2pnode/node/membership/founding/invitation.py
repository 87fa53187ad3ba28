"""The invitation: one string that names the founder, where to meet it, and a secret that admits one site.

It reads `p2pnode1_SITE_DATA`. DATA is lower-case base32 of the founder's key (32 bytes), the secret (16), the expiry in
seconds since the epoch (5, big endian), its address and relays as lines of UTF-8, and a checksum of the site's name
and all that (5).
"""

import base64
import re
from dataclasses import dataclass, field

import blake3
from pydantic import TypeAdapter

from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.settings import Address
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import Format

INVITATION = Format("invitation")

NAME = r"[a-z0-9][a-z0-9-]{0,62}"
"""Of a site. It is also the name of its home by default, so it can be no path."""

SECRET_BYTES = 16
TEXT_MAX = 8192
"""Characters of an invitation."""

_KEY_BYTES, _EXPIRY_BYTES, _CHECKSUM_BYTES = 32, 5, 5
_ADDRESS: TypeAdapter[str] = TypeAdapter(Address)
_FORM = re.compile(r"p2pnode([1-9][0-9]{0,3})_(.*)")
_PARTS = re.compile(rf"({NAME})_([a-z2-7]+)")


@dataclass(frozen=True, slots=True)
class Invitation:
    """What one site needs to join.

    Args:
        site: its name in the network.
        founder: the founder's public key, to which the site's TLS is pinned.
        expires: seconds since the epoch. The founder's clock decides.
        address, relays: where the founder listens; at least one of them.
    """

    site: str
    founder: bytes
    secret: bytes = field(repr=False)
    expires: int
    address: str | None
    relays: tuple[RelayUrl, ...] = ()

    @property
    def text(self) -> str:
        places = "\n".join([self.address or "", *(relay.text for relay in self.relays)])
        data = self.founder + self.secret + self.expires.to_bytes(_EXPIRY_BYTES) + places.encode()
        return f"p2pnode{INVITATION.version}_{self.site}_{_base32(data + _checksum(self.site, data))}"

    @classmethod
    def parse(cls, text: str) -> Invitation:
        """Read an invitation. Letter case, surrounding quotes and the line breaks of a mail do not matter.

        Raises:
            ConfigError: if it is none, or has a typing error. The error never repeats the text, which is secret.
        """
        plain = "".join(text[: 2 * TEXT_MAX].split()).strip("\"'`<>“”‘’.").lower()
        if (form := _FORM.fullmatch(plain)) is None or len(plain) > TEXT_MAX:
            raise ConfigError(
                "this is not an invitation",
                remedy="give the word that `p2pnode invite` printed for this site; it begins with "
                f"p2pnode{INVITATION.version}_",
                code="invitation.not-an-invitation",
            )
        INVITATION.refuse_newer(form[1], "the invitation")
        mistyped = ConfigError(
            "the invitation is mistyped or cut off", remedy="copy all of it again", code="invitation.mistyped"
        )
        if (parts := _PARTS.fullmatch(form[2])) is None:
            raise mistyped
        site, encoded = parts.groups()
        try:
            whole = base64.b32decode(encoded.upper() + "=" * (-len(encoded) % 8))
            data, secret_end = whole[:-_CHECKSUM_BYTES], _KEY_BYTES + SECRET_BYTES
            expiry_end = secret_end + _EXPIRY_BYTES
            address, *urls = data[expiry_end:].decode().split("\n")
            relays = tuple(map(RelayUrl.parse, urls))
            if address or not relays:
                _ADDRESS.validate_python(address)
        except ValueError as error:
            raise mistyped from error
        if encoded != _base32(data + _checksum(site, data)):
            raise mistyped
        expires = int.from_bytes(data[secret_end:expiry_end])
        return cls(site, data[:_KEY_BYTES], data[_KEY_BYTES:secret_end], expires, address or None, relays)


def is_address(text: str) -> bool:
    """Returns whether the text is a HOST:PORT that a member can have."""
    try:
        _ADDRESS.validate_python(text)
    except ValueError:
        return False
    return True


def _base32(data: bytes) -> str:
    return base64.b32encode(data).decode().rstrip("=").lower()


def _checksum(site: str, data: bytes) -> bytes:
    return blake3.blake3(f"p2pnode/invitation/v1\0{site}\0".encode() + data).digest(_CHECKSUM_BYTES)
