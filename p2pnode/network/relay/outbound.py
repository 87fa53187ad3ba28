"""TCP connections out of an institution: `HTTPS_PROXY`, `NO_PROXY`, and its own root certificates.

The proxy always gets a CONNECT, also for `ws://`: many proxies drop the upgrade of a plain request.
"""

import asyncio
import base64
import os
import re
import socket
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from ipaddress import ip_address, ip_network
from typing import Any, Self, cast
from urllib.parse import unquote_to_bytes, urlsplit
from urllib.request import proxy_bypass_environment  # type: ignore[attr-defined]  # The stubs lack it.
from weakref import WeakSet

from p2pnode.config.settings import split_address
from p2pnode.network.addresses import try_addresses
from p2pnode.network.relay.failures import Blocked, Cause, Way, failure_of

ALPN = "http/1.1"
"""Offered to a `wss://` relay. Links offer none, so one port can tell them apart."""


OPENED: WeakSet[socket.socket] = WeakSet()
"""The sockets that this package has opened. A forked child must drop them, or closed links would stay open."""

_ROOT_FILES = ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE")
_ANSWER_BYTES_MAX = 16 * 1024
_STATUS = re.compile(rb"HTTP/1\.[01] ([0-9]{3})[ \r]")
_HEAD_END = b"\r\n\r\n"


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP proxy at host:port. `credentials` are `user:password`."""

    address: str
    credentials: bytes | None = field(default=None, repr=False)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Raises `Blocked`, without the password, if the text is no proxy's URL."""
        wrong = Blocked(
            Cause.BAD_SETTING,
            "HTTPS_PROXY must be http://HOST:PORT or http://USER:PASSWORD@HOST:PORT, with / ? # [ ] in a password "
            "percent-encoded",
        )
        try:
            url = urlsplit(text.strip() if "://" in text else f"http://{text.strip()}")
            host, port = (url.hostname or "").encode("idna").decode(), url.port or 80
            credentials = unquote_to_bytes(os.fsencode(f"{url.username}:{url.password or ''}"))
        except ValueError:
            raise wrong from None
        if (
            url.scheme != "http"
            or not re.fullmatch(r"[\w.:-]+", host)
            or url.path.strip("/") + url.query + url.fragment
        ):
            raise wrong
        return cls(f"[{host}]:{port}" if ":" in host else f"{host}:{port}", credentials if url.username else None)


def proxy_for(address: str) -> Proxy | None:
    """The proxy that the environment names for this address. Loopback addresses have none.

    Raises:
        Blocked: if the setting is wrong.
    """
    text = _setting("https_proxy")
    return Proxy.parse(text) if text and not is_exempt(address, _setting("no_proxy")) else None


def is_exempt(address: str, no_proxy: str) -> bool:
    """Whether a `NO_PROXY` lists the address: by `*`, name, domain, IP address or network, with or without a port."""
    entries = ["localhost", "127.0.0.0/8", "::1", *no_proxy.replace(",", " ").split()]
    for entry in entries:  # urllib knows no networks.
        with suppress(ValueError):
            if ip_address(split_address(address)[0]) in ip_network(entry, strict=False):
                return True
    return "*" in entries or proxy_bypass_environment(address, {"no": ",".join(entries).replace("*.", ".")})


def _setting(name: str) -> str:
    return os.environ.get(name) or os.environ.get(name.upper(), "")


async def open_direct(ip: str, port: int) -> socket.socket:
    """A connected socket that does not block."""
    family, kind, _, _, target = socket.getaddrinfo(ip, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)[0]
    OPENED.add(connection := socket.socket(family, kind))
    try:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.get_running_loop().sock_connect(connection, target)
    except BaseException:
        connection.close()
        raise
    return connection


class _Opening(asyncio.Protocol):
    """Keeps the transport of a new connection, and passes the connection on to its real protocol."""

    def __init__(self, speaker: asyncio.BaseProtocol) -> None:
        self._speaker = speaker
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        transport.set_protocol(self._speaker)
        self._speaker.connection_made(transport)


async def hand_over[Speaker: asyncio.BaseProtocol](
    connection: socket.socket, protocol: Callable[[], Speaker], options: Mapping[str, Any]
) -> tuple[asyncio.Transport, Speaker]:
    """As the loop's `create_connection`, which takes the socket over, also if it fails or is cancelled."""
    loop, is_open = asyncio.get_running_loop(), False
    opening = _Opening(speaker := protocol())
    try:
        transport, _ = await loop.create_connection(lambda: opening, sock=connection, **options)
    except asyncio.CancelledError:
        # A fast peer can complete the TLS handshake before `create_connection` begins to wait for it. If that call is
        # then cancelled, uvloop closes only the socket, and its TLS layer would fail on writing the last message.
        if opening.transport is not None and not opening.transport.is_closing():
            opening.transport.abort()
        raise
    else:
        is_open = not transport.is_closing()
        return transport, speaker
    finally:
        # If a connection ends as it opens, uvloop closes the descriptor without detaching the socket. The socket would
        # later close another file of that number.
        if not (is_open or isinstance(loop, asyncio.BaseEventLoop)):
            connection.detach()


async def open_socket(address: str, proxy: Proxy | None, seconds: float) -> socket.socket:
    """A socket that is connected to the address, through the proxy if there is one.

    Raises:
        OSError, Blocked: if that fails.
    """
    if proxy is None:
        return await try_addresses(address, seconds, partial(open_direct, port=split_address(address)[1]))
    try:
        connection = await open_socket(proxy.address, None, seconds)
    except OSError as error:
        detail = failure_of(Way(proxy.address), error).detail
        raise Blocked(Cause.PROXY_UNREACHABLE, f"the proxy cannot be reached: {detail}") from error
    try:
        async with asyncio.timeout(seconds):
            await _tunnel(connection, address, proxy)
    except BaseException:
        connection.close()
        raise
    return connection


async def _tunnel(connection: socket.socket, address: str, proxy: Proxy) -> None:
    """RFC 9110, 9.3.6. The far end waits for our first bytes, so nothing follows the proxy's answer."""
    loop, (host, _, port) = asyncio.get_running_loop(), address.rpartition(":")
    target = b"%s:%s" % (host.encode("idna"), port.encode())
    request = b"CONNECT %s HTTP/1.1\r\nHost: %s\r\n" % (target, target)
    if proxy.credentials is not None:
        request += b"Proxy-Authorization: Basic %s\r\n" % base64.b64encode(proxy.credentials)
    await loop.sock_sendall(connection, request + b"\r\n")
    answer = b""
    while _HEAD_END not in answer and (more := await loop.sock_recv(connection, _ANSWER_BYTES_MAX - len(answer))):
        answer += more
    check_tunnel(answer, proxy)


def check_tunnel(answer: bytes, proxy: Proxy) -> None:
    """Raise `Blocked` unless a proxy's answer opens the tunnel."""
    found = _STATUS.match(answer)
    if found is None or _HEAD_END not in answer:
        raise Blocked(Cause.PROXY_UNREACHABLE, "no HTTP proxy answers there")
    status = int(found[1])
    if status == 407:
        schemes = re.findall(rb"\r\nproxy-authenticate: *([a-z]{1,20})", answer.lower())
        if schemes and b"basic" not in schemes:
            wanted = schemes[0].decode()
            raise Blocked(Cause.PROXY_REFUSES, f"the proxy wants {wanted} authentication, and p2pnode has only basic")
        wish = "wants a password" if proxy.credentials is None else "rejects the password"
        raise Blocked(Cause.PROXY_PASSWORD, f"the proxy {wish}")
    if status in (502, 503, 504):
        raise Blocked(Cause.PROXY_REFUSES, f"the proxy cannot reach it (status {status})")
    if status // 100 != 2:
        raise Blocked(Cause.PROXY_REFUSES, f"the proxy refuses (status {status})")


def trusted_roots() -> ssl.SSLContext:
    """The context for `wss://`: the system's roots, and those of the files that the environment names.

    Raises:
        Blocked: if such a file is unusable.
    """
    return _context(tuple((name, path) for name in _ROOT_FILES if (path := os.environ.get(name))))


@lru_cache(1)
def _context(files: tuple[tuple[str, str], ...]) -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # many institutions' roots lack extensions that it demands
    context.set_alpn_protocols([ALPN])
    for name, path in files:
        try:
            context.load_verify_locations(path)
        except OSError as error:
            reason = "it has no PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
            raise Blocked(Cause.BAD_SETTING, f"{name}={path}: {reason}") from error
    return context
