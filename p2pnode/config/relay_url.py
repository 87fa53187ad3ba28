"""A relay's URL, `ws://HOST:PORT[/PATH]/TOKEN` or `wss://…`. The token admits a site, so only `text` shows it."""

import re
from dataclasses import dataclass, field
from typing import Annotated, Self

from pydantic import AfterValidator, TypeAdapter, ValidationError

from p2pnode.config.settings import Address

RELAYS_MAX = 8
"""Relays of one member."""

CONNECTIONS_MAX = 512
"""Connections that a relay admits by default. A site takes one and a link four: enough for 16 relayed members."""

TOKEN = r"[A-Za-z0-9_-]{22,64}"
"""At least 128 bits in base64url."""

HIDDEN = "hidden-hidden-hidden-hidden"
"""Stands for a token in what others may see."""

PATH_MAX = 128
"""Characters of the path before the token. An invitation with `RELAYS_MAX` such URLs stays within its limit."""

_HOST = r"[A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\]"
_PATH = r"(?:/(?!\.\.?/)[A-Za-z0-9._~-]+)*"
"""Only what no client or proxy rewrites: no escapes, and no empty or dotted parts."""

_URL = re.compile(rf"(wss?)://({_HOST})(?::([0-9]{{1,5}}))?({_PATH})/({TOKEN})")
_ADDRESS: TypeAdapter[str] = TypeAdapter(Address)


@dataclass(frozen=True, slots=True)
class RelayUrl:
    """Where a relay is, and what admits a site there.

    Args:
        address: host:port.
        secure: whether the connection to the relay has TLS of its own.
        path: under which a reverse proxy serves the relay, as `/p2pnode`; else empty.
        local: host:port to connect to instead, for a relay in this process. Few routers lead back to their own address.
    """

    address: str
    token: str = field(repr=False)
    secure: bool = False
    path: str = ""
    local: str | None = field(default=None, compare=False, repr=False)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Raises `ValueError`, without the token, if the text is no relay's URL."""
        found = _URL.fullmatch(text)
        if found is None or len(found[4]) > PATH_MAX:
            raise ValueError("a relay's URL is ws://HOST:PORT/TOKEN, wss://HOST:PORT/TOKEN or wss://HOST/PATH/TOKEN")
        secure = found[1] == "wss"
        port = int(found[3] or (443 if secure else 80))
        try:
            return cls(_ADDRESS.validate_python(f"{found[2].lower()}:{port}"), found[5], secure, found[4])
        except ValidationError:
            raise ValueError(f"{found[2]}:{port} is no valid address") from None

    def __str__(self) -> str:
        return f"{'wss' if self.secure else 'ws'}://{self.location}"

    @property
    def location(self) -> str:
        """host:port and the path. It tells apart the relays behind one proxy."""
        return self.address + self.path

    @property
    def text(self) -> str:
        """The whole URL, with its secret."""
        return f"{self}/{self.token}"

    @property
    def hidden(self) -> str:
        """The URL with `HIDDEN` for its token."""
        return f"{self}/{HIDDEN}"


def _is_url(text: str) -> str:
    RelayUrl.parse(text)
    return text


RelayText = Annotated[str, AfterValidator(_is_url)]
