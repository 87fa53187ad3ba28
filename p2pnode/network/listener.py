"""Accepts links from members.

`GET /v1/link/control` and `/v1/link/bulk` upgrade a connection to a channel. `GET /v1/changes/NETWORK` answers with the
decision that ended a network, for members that missed it or are new. `GET /v1/links` lists this node's links, and
`GET /v1/relay` offers its relay.

Non-members fail the TLS handshake. Banned members are disconnected right after it, before the node reads a byte of
their request. Addresses that connect too often get no handshake. Callers at a relay are counted by their keys instead.
"""

import asyncio
import re
import secrets
import socket
import ssl
import time
from collections import deque
from collections.abc import Callable, Container, Coroutine
from contextlib import suppress
from email.utils import formatdate
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, cast

from p2pnode.config.genesis import Genesis
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.settings import split_address
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import LinkError
from p2pnode.network.link import (
    CHANNELS,
    PAIR_DIGITS,
    UPGRADE,
    VECTORS,
    Link,
    LinkCallbacks,
    ReadExactly,
    other_network,
    other_network_error,
    peer_headers,
    upgraded,
)
from p2pnode.network.rate_limits import ConnectionLimiter
from p2pnode.network.relay.failures import Failure
from p2pnode.network.routes import Routes
from p2pnode.network.versions import WireVersions, announced_versions
from p2pnode.protocols.header import PeerId

if TYPE_CHECKING:
    from p2pnode.network.relay.server import Relay

_TLS_HANDSHAKE = b"\x16"
"""First byte of a TLS connection (RFC 8446, 5.1). A pair's secret never begins with it."""

_HANDSHAKES_MAX = 64
"""Concurrent handshakes; more connections wait in the system's queue."""

_TARPIT_S, _TARPIT_MAX = 1.0, 256
"""Seconds for which a connection over the limit stays open without an answer, so that its client does not retry at
once; and how many such connections stay open."""

_REQUEST = re.compile(rf"GET /v1/link/({'|'.join(CHANNELS)})\?pair=([0-9a-f]{{1,{PAIR_DIGITS}}}) HTTP/1.1\r\n".encode())
_DECISION = re.compile(rb"GET /v1/changes/([0-9a-f]{64})(/vouch)? HTTP/1.1\r\n")
_APPROVED = re.compile(rb"GET /v1/approved/([0-9a-f]{8,64}) HTTP/1.1\r\n")
_LINKS = b"GET /v1/links HTTP/1.1\r\n"
_RELAY = b"GET /v1/relay HTTP/1.1\r\n"
_REQUEST_END = b"\r\n\r\n"
_REQUEST_BYTES_MAX = 512
"""The node closes a connection that sends more. A request has some 230 bytes and a host name of at most 253."""

_CONNECTIONS_MAX = 2 * len(CHANNELS)
"""Connections that one member may open: those of its link, and of the link that replaces it."""

_ACCEPT_RETRY_S = 0.05

_DRAIN_S = 3.0
"""Seconds for which a stopping node still relays: its peers' last messages to each other may be on their way."""

_BACKLOG = 128
"""Connections that the system accepts before the node does."""


def listen(address: str) -> socket.socket:
    """A socket that listens at a checked address. `[::]` accepts IPv4 too, and is 0.0.0.0 on a machine without IPv6.

    A name that has addresses of both families stands for its IPv4 address. Peers try all addresses of a name.

    Raises:
        OSError: if nobody can listen there.
    """
    host, port = split_address(address)
    if host == "::" and socket.has_dualstack_ipv6():
        return socket.create_server((host, port), family=socket.AF_INET6, backlog=_BACKLOG, dualstack_ipv6=True)
    host = "0.0.0.0" if host == "::" else host
    families = {found[0] for found in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)}
    return socket.create_server((host, port), family=min(families), backlog=_BACKLOG)


class Listener:
    """Listens at the node's address and its relays, and makes links of the connections that members open.

    `spawn` runs a coroutine as a task that the mesh cancels when it stops. `served` is the node's own relay, which
    shares its port.
    """

    def __init__(
        self,
        me: PeerId,
        genesis: Genesis,
        config: NodeConfig,
        tls: ssl.SSLContext,
        callbacks: LinkCallbacks,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        versions: WireVersions,
        routes: Routes,
        served: Relay | None = None,
    ) -> None:
        self._routes = routes
        self._served = served
        self._serving: asyncio.Task[None] | None = None
        self._stopped = False
        self._handshakes: set[asyncio.Task[None]] = set()
        self.relays: dict[RelayUrl, Failure | None] = {}
        """The relays at which the node listens, and why it is not registered at one."""
        self._keys = {bytes.fromhex(member.public_key): PeerId(i) for i, member in enumerate(genesis.members)}
        self._me = me
        self._genesis = genesis
        self._network = genesis.network
        self._config = config
        self._tls = tls
        self._mesh = callbacks
        self._spawn = spawn
        self._versions = versions
        self._headers = peer_headers(self._network, versions)
        self._half_open: dict[tuple[PeerId, str], Link] = {}
        self._connections: dict[PeerId, deque[asyncio.Transport]] = {}
        self._limiter = ConnectionLimiter(len(genesis.members))
        self._tarpit: set[socket.socket] = set()

    def start(self) -> None:
        """Begin to listen.

        Raises:
            LinkError: if the address cannot be listened on.
        """
        try:
            server = listen(self._config.listen)
        except OSError as error:
            raise LinkError(
                f"cannot listen on {self._config.listen}: {error.strerror}; free it, or change `listen`"
            ) from error
        server.setblocking(False)
        if self._served is None:
            self._spawn(self._accept(server))
        else:
            self._serving = asyncio.create_task(self._served.serve(server, self._beside_relay))

    def is_answering(self) -> bool:
        """Return whether an accepted connection is in its handshake, or a member has opened only half of a link."""
        return bool(self._handshakes or self._half_open)

    def register(self) -> None:
        """Listen at each of the node's relays, unless it does so already."""
        for relay in self._routes.own:
            if relay not in self.relays:
                from p2pnode.network.relay.client import listen_at  # Only a node with a relay loads the client.

                self.relays[relay] = None
                accept, welcome = partial(self._relayed, relay), partial(self._welcome, relay)
                report = partial(self._report, relay)
                routes, seconds = self._routes, self._config.handshake_s
                self._spawn(listen_at(relay, routes.identity, accept, routes.room, welcome, report, seconds))

    async def stop_relaying(self) -> None:
        """End the node's own relay, after `stop`."""
        if self._served is None or self._serving is None:
            return
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_DRAIN_S):
                    while self._served.streams:
                        await asyncio.sleep(_ACCEPT_RETRY_S)
        finally:
            self._serving.cancel()
            await asyncio.wait([self._serving])

    def stop(self, sparing: Container[asyncio.Transport | None] = ()) -> None:
        """Close every connection, but for those of links that end by themselves."""
        self._stopped = True
        for task in self._handshakes:
            task.cancel()
        for peer in list(self._connections):
            self.disconnect(peer, sparing)
        for link in self._half_open.values():
            link.close()
        for connection in self._tarpit:
            connection.close()

    def disconnect(self, peer: PeerId, sparing: Container[asyncio.Transport | None] = ()) -> None:
        """Close all connections that this member opened, except those in `sparing`."""
        for transport in self._connections.pop(peer, ()):
            if transport not in sparing:
                transport.abort()

    def drop_half_open(self, peer: PeerId) -> None:
        """Close the link that this member has begun to open."""
        for key in [key for key in self._half_open if key[0] == peer]:
            self._half_open.pop(key).lost(None)

    async def _accept(self, server: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        free = asyncio.Semaphore(_HANDSHAKES_MAX)
        with server:
            while True:
                await free.acquire()
                try:
                    connection, (host, *_) = await loop.sock_accept(server)
                except OSError as error:  # no file descriptor is left, or the client is gone
                    free.release()
                    self._mesh.log_once("cannot accept", reason=str(error))
                    await asyncio.sleep(_ACCEPT_RETRY_S)
                    continue
                if self._limiter.admits(host, time.monotonic()):
                    self._begin_handshake(connection, host).add_done_callback(lambda _: free.release())
                else:
                    free.release()
                    self._delay(connection, host)

    def _beside_relay(self, connection: socket.socket, host: str) -> None:
        """Take a connection to the shared port that is not for the relay."""
        if self._stopped or len(self._handshakes) >= _HANDSHAKES_MAX:
            connection.close()
        elif self._limiter.admits(host, time.monotonic()):
            self._begin_handshake(connection, host)
        else:
            self._delay(connection, host)

    def _begin_handshake(self, connection: socket.socket, host: str) -> asyncio.Task[None]:
        self._handshakes.add(task := self._spawn(self._handshake(connection, host)))
        task.add_done_callback(self._handshakes.discard)
        return task

    def _welcome(self, relay: RelayUrl, caller: bytes) -> bool:
        """Whether to answer a call. A relay that lies about its callers uses up only their limits at that relay."""
        peer = self._keys.get(caller)
        if peer is None:
            self._mesh.log_once("connection refused", peer="a non-member", relay=str(relay))
            return False
        return self._limiter.admits_source(f"{relay} {peer}", time.monotonic())

    def _relayed(self, relay: RelayUrl, connection: socket.socket, caller: bytes) -> None:
        self._spawn(self._handshake(connection, str(relay), relay))

    def _report(self, relay: RelayUrl, failure: Failure | None) -> None:
        self.relays[relay] = failure
        if failure is not None:
            self._mesh.log_once("not at the relay", reason=f"{failure}. Remedy: {failure.remedy}")

    def _delay(self, connection: socket.socket, host: str) -> None:
        """Close a connection over the limit, after a while if there is room."""
        self._mesh.log_once("too many connections", host=host)
        if len(self._tarpit) >= _TARPIT_MAX:
            connection.close()
            return

        def close() -> None:
            connection.close()
            self._tarpit.discard(connection)

        self._tarpit.add(connection)
        asyncio.get_running_loop().call_later(_TARPIT_S, close)

    async def _handshake(self, connection: socket.socket, host: str, relay: RelayUrl | None = None) -> None:
        try:
            if self._genesis.vectors == "plain" and not await self._begins_with_tls(connection):
                await self._accept_plain_vectors(connection)
                return
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: _RequestReader(self._admit, partial(self._answer, relay=relay), self._headers),
                connection,
                ssl=self._tls,
                ssl_handshake_timeout=self._config.handshake_s,
            )
        except (OSError, ssl.SSLError, TimeoutError, LinkError) as error:
            reason = getattr(error, "reason", None) or str(error) or type(error).__name__
            self._mesh.log_once("handshake failed", host=host, reason=reason)
            connection.close()

    async def _begins_with_tls(self, connection: socket.socket) -> bool:
        """Look at the first byte, and leave it to be read."""
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(connection, readable.set)
        try:
            async with asyncio.timeout(self._config.handshake_s):
                await readable.wait()
        finally:
            loop.remove_reader(connection)
        return connection.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE

    async def _accept_plain_vectors(self, connection: socket.socket) -> None:
        """Make a connection without TLS a vector channel if it sends the secret of a half-open link."""
        transport, secret = await asyncio.get_running_loop().connect_accepted_socket(
            lambda: ReadExactly(PAIR_DIGITS), connection
        )
        async with asyncio.timeout(self._config.handshake_s):
            key = self._waiting_for_vectors(await secret.done)
        if key is None:
            transport.abort()
            self._mesh.log_once("connection refused", peer="a non-member")
            return
        transport.write(upgraded(self._network, self._versions))
        self._half_open[key].attach(VECTORS, transport)
        self._establish(key)

    def _waiting_for_vectors(self, secret: bytes) -> tuple[PeerId, str] | None:
        for (peer, pair), link in self._half_open.items():
            if secrets.compare_digest(pair.encode(), secret):
                return (peer, pair) if VECTORS not in link.channels and self._mesh.is_allowed(peer) else None
        return None

    def _admit(self, transport: asyncio.Transport) -> bool:
        """Whether a connection may send a request after its handshake.

        A member that opens too many connections loses its oldest, so that it cannot use up the file descriptors.
        Answered requests go first, so that they never cost the member its link.
        """
        peer = self._mesh.identify(transport)
        if peer is None or not self._mesh.is_allowed(peer):
            name = "a non-member" if peer is None else self._genesis.members[peer].name
            self._mesh.log_once("connection refused", peer=name)
            return False
        connections = self._connections.setdefault(peer, deque())
        connections.append(transport)
        if len(connections) > _CONNECTIONS_MAX:
            oldest = next((each for each in connections if each.is_closing()), connections[0])
            connections.remove(oldest)
            oldest.abort()
        return True

    def _answer(
        self, transport: asyncio.Transport, request: bytes, relay: RelayUrl | None = None
    ) -> HTTPStatus | bytes | None:
        """Make a connection the channel that it requests; else return the body, or the status of the error."""
        if (asked := _DECISION.match(request)) is not None:
            kept = self._mesh.last_vouch if asked[2] else self._mesh.decision_after
            return kept(bytes.fromhex(asked[1].decode())) or HTTPStatus.NOT_FOUND
        if (asked := _APPROVED.match(request)) is not None:
            return self._mesh.approved_change(asked[1].decode()) or HTTPStatus.NOT_FOUND
        if request.startswith(_LINKS):
            return self._mesh.connectivity().model_dump_json().encode()
        if request.startswith(_RELAY):
            return self._routes.offer or HTTPStatus.NOT_FOUND
        found = _REQUEST.match(request)
        if found is None or f"\r\nUpgrade: {UPGRADE}\r\n".encode() not in request:
            return HTTPStatus.UPGRADE_REQUIRED
        name, pair = found[1].decode(), found[2].decode()
        peer, versions = self._mesh.identify(transport), announced_versions(request)
        if peer is None or versions is None:
            return HTTPStatus.UPGRADE_REQUIRED
        if (version := self._versions.common(versions)) is None:
            self._mesh.no_link(peer, self._versions.explain_refusal(versions))
            return HTTPStatus.UPGRADE_REQUIRED
        if (theirs := other_network(request, self._network)) is not None:
            self._mesh.no_link(peer, str(other_network_error(theirs, self._genesis)))
            self._mesh.in_other_network(peer, theirs)
            return HTTPStatus.MISDIRECTED_REQUEST
        if peer == self._me:
            return HTTPStatus.FORBIDDEN
        link = self._half_open_link(peer, pair)
        if name in link.channels:
            return HTTPStatus.CONFLICT
        link.version, link.relay = version, link.relay or relay
        transport.write(upgraded(self._network, self._versions))
        link.attach(name, transport)
        self._establish((peer, pair))
        return None

    def _half_open_link(self, peer: PeerId, pair: str) -> Link:
        """The link of this pair. A new one replaces the member's other half-open link."""
        if (peer, pair) not in self._half_open:
            self.drop_half_open(peer)
            self._half_open[peer, pair] = self._mesh.new_link(peer)
        return self._half_open[peer, pair]

    def _establish(self, key: tuple[PeerId, str]) -> None:
        if self._half_open[key].up:
            self._mesh.established(self._half_open.pop(key))


class _RequestReader(asyncio.Protocol):
    """Reads one request of an admitted connection, and sends what `answer` returns."""

    def __init__(
        self,
        admit: Callable[[asyncio.Transport], bool],
        answer: Callable[[asyncio.Transport, bytes], HTTPStatus | bytes | None],
        headers: str,
    ) -> None:
        self._headers = headers
        self._admit = admit
        self._answer = answer
        self._transport: asyncio.Transport | None = None
        self._request = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if not self._admit(self._transport):
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        assert self._transport is not None
        self._request += data
        head, end, rest = self._request.partition(_REQUEST_END)
        if rest or len(self._request) > _REQUEST_BYTES_MAX:
            self._transport.abort()
        elif end and (answer := self._answer(self._transport, head + end)) is not None:
            status, body = (HTTPStatus.OK, answer) if isinstance(answer, bytes) else (answer, b"")
            headers = (
                f"{self._headers}Date: {formatdate(usegmt=True)}\r\n"
                f"Content-Length: {len(body)}\r\nConnection: close\r\n"
            )
            self._transport.write(f"HTTP/1.1 {status} {status.phrase}\r\n{headers}\r\n".encode() + body)
            self._transport.close()
