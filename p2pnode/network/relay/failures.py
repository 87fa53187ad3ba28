"""Why a connection failed, in terms that lead to a remedy. No text here has a relay's token or a proxy's password."""

import errno
import os
import socket
import ssl
from dataclasses import dataclass, field
from enum import Enum

from p2pnode.config.relay_url import RelayUrl
from p2pnode.errors import LinkError

_NO_WAY_OUT = (errno.ENETUNREACH, errno.EACCES, errno.EPERM)


class Cause(Enum):
    """The kinds of failures. Each value is the remedy."""

    CLOSED = "start what should listen there, or correct the address"
    SILENT = "open the port in the firewalls of both ends; set HTTPS_PROXY if this site needs a proxy"
    UNKNOWN_NAME = "correct the name; set HTTPS_PROXY if only a proxy can look up outside names"
    PROXY_NEEDED = "set HTTPS_PROXY=http://USER:PASSWORD@HOST:PORT, and check that NO_PROXY does not list the host"
    PROXY_UNREACHABLE = "correct HTTPS_PROXY, or list the host in NO_PROXY"
    PROXY_PASSWORD = "set HTTPS_PROXY=http://USER:PASSWORD@HOST:PORT with a valid password"
    PROXY_REFUSES = "check that the host runs, and ask the proxy's operator to allow CONNECT to it; many allow only 443"
    BAD_SETTING = "correct that environment variable"
    UNKNOWN_ROOT = "set SSL_CERT_FILE to the root certificate of your institution, if it inspects TLS, or of the relay"
    BAD_CERTIFICATE = "check this machine's clock and the host in the URL; else the relay needs a new certificate"
    NOT_A_RELAY = "check the URL's scheme, host, port and path, and that proxies on the way allow WebSockets"
    UPGRADE_DROPPED = (
        "let the relay's reverse proxy pass WebSockets; nginx needs `proxy_http_version 1.1`, "
        "`proxy_set_header Upgrade $http_upgrade` and `proxy_set_header Connection upgrade`"
    )
    TOKEN_REFUSED = "ask the relay's operator for its URL"
    RELAY_FULL = "ask the relay's operator to raise --connections, or add another relay"
    ABSENT = "start the peer; if it runs, run `p2pnode doctor` there"
    DECLINED = "give both nodes the same genesis"
    FOREIGN_CERTIFICATE = "if a firewall inspects TLS, use a relay or exempt this address; else compare the genesis"
    HUNG_UP = "ask the peer's owner whether its node has banned this one"
    BROKEN = "try again; if it lasts, look for a firewall that cuts the connection"


@dataclass(frozen=True, slots=True)
class Way:
    """One way to a peer.

    Args:
        address: host:port of the peer, or of the relay.
        proxy: host:port of the proxy that leads there.
        ip: the host's IP address that answered, once it is known.
    """

    address: str
    relay: RelayUrl | None = None
    proxy: str | None = None
    ip: str | None = field(default=None, compare=False)

    def __str__(self) -> str:
        target = self.address if self.relay is None else f"relay {self.relay}"
        return target if self.proxy is None else f"{target} through the proxy {self.proxy}"


@dataclass(frozen=True, slots=True)
class Failure:
    """Why one way did not lead to the peer."""

    way: Way
    cause: Cause
    detail: str

    @property
    def remedy(self) -> str:
        return self.cause.value

    @property
    def may_be_a_move(self) -> bool:
        """Returns whether no machine has answered at the peer's own address, as if the peer had another one now."""
        return self.way.relay is None and self.cause in (Cause.SILENT, Cause.PROXY_NEEDED)

    def __str__(self) -> str:
        return f"{self.way}: {self.detail}"


class Blocked(LinkError):
    """A step of an attempt failed, for a cause that the step knows."""

    code = "link.blocked"

    def __init__(self, cause: Cause, detail: str) -> None:
        super().__init__(detail)
        self.cause = cause


class HungUp(LinkError):
    """The peer closed a connection after the handshake, and before it answered. A node does so to a banned member."""

    def __init__(self) -> None:
        super().__init__("the peer closed the connection")


class Unreachable(LinkError):
    """No way led to the peer. `failures` has one entry for each."""

    code = "link.unreachable"

    def __init__(self, *failures: Failure) -> None:
        super().__init__("; ".join(map(str, failures)))
        self.failures = failures


def failure_of(way: Way, error: OSError | LinkError) -> Failure:
    """Classify the error that ended an attempt."""
    if isinstance(error, Blocked):
        return Failure(way, error.cause, error.text)
    if isinstance(error, HungUp):
        return Failure(way, Cause.HUNG_UP, error.text)
    if isinstance(error, ssl.SSLCertVerificationError):
        return Failure(way, Cause.FOREIGN_CERTIFICATE, "it shows a certificate that is no member's")
    if isinstance(error, ssl.SSLError):
        return Failure(way, Cause.FOREIGN_CERTIFICATE, f"TLS fails: {getattr(error, 'reason', None) or error}")
    if isinstance(error, socket.gaierror):
        return Failure(way, Cause.UNKNOWN_NAME, "the name is unknown")
    if isinstance(error, TimeoutError):
        return Failure(way, Cause.SILENT, "no answer")
    number: int | None = getattr(error, "errno", None)
    detail = os.strerror(number) if number else str(error) or "the connection was closed"
    if number in _NO_WAY_OUT:
        return Failure(way, Cause.PROXY_NEEDED, detail)
    causes = {errno.ECONNREFUSED: Cause.CLOSED, errno.EHOSTUNREACH: Cause.SILENT}
    return Failure(way, causes.get(number or 0, Cause.BROKEN), detail)
