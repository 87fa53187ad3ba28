"""The relay: it joins a caller's WebSocket with that of the listener who answers, and copies their messages.

A connection first waits, for at most `GREETING_S`, until it proves the token and a key. Then it holds one of the
relay's seats. Only a key's owner can listen under it, or answer its calls. The relay reads a stream only as fast as the
other end takes it.

A reverse proxy may keep, strip or replace the path of the relay's URL, so only the end of a request's path counts.
"""

import asyncio
import base64
import logging
import secrets
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any

from aiohttp import WSMsgType, web
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.relay_url import CONNECTIONS_MAX
from p2pnode.errors import ConfigError
from p2pnode.network.health.liveness import set_socket_options
from p2pnode.network.rate_limits import source_of
from p2pnode.network.relay.forwarded import HEADER, Network, caller_behind
from p2pnode.network.relay.greeting import (
    CHUNK_BYTES_MAX,
    ID_BYTES,
    PATH,
    TICK,
    TICK_S,
    RelayAnswer,
    RelayRequest,
    Request,
)
from p2pnode.network.relay.outbound import ALPN
from p2pnode.network.relay.seats import Seats
from p2pnode.network.relay.shared_port import comes_for_relay

WAITING_MAX = 256
"""Connections that have not proved the token yet."""

GREETING_S = 10.0
"""Seconds in which a connection must prove the token."""

ANSWER_S = 8.0
"""Seconds in which a listener must answer a call; less than a caller waits."""

_LISTENER_SILENCE_S = 6 * TICK_S
_LINGER_S = 30.0
"""Seconds for the last bytes of a stream whose other end has left."""

_HTTP_LIMITS: dict[str, Any] = {"max_line_size": 1024, "max_field_size": 4096, "max_headers": 48, "read_bufsize": 4096}
_ACCEPT_RETRY_S = 0.05
_TOKEN_BYTES = 18

_UNLOGGED = logging.Logger(__name__, logging.CRITICAL)
"""aiohttp would log each malformed request of a stranger."""

type _WebSocket = web.WebSocketResponse[Any]


def new_token() -> str:
    return secrets.token_urlsafe(_TOKEN_BYTES)


def member_token(identity: NodeKey) -> str:
    """The token of the relay that a member serves. It follows from its key, so the URL lasts as long as that."""
    return base64.urlsafe_b64encode(identity.secret("p2pnode relay token", b"")[:_TOKEN_BYTES]).decode()


def relay_context(certificate: Path, key: Path) -> ssl.SSLContext:
    """The context of a `wss://` relay, from PEM files.

    Raises:
        ConfigError: if they are unusable.
    """
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.set_alpn_protocols([ALPN])
    try:
        context.load_cert_chain(certificate, key, password=b"")
    except OSError as error:
        reason = "they are no certificate and its key" if isinstance(error, ssl.SSLError) else error.strerror
        raise ConfigError(
            f"{certificate} and {key}: {reason}",
            remedy="name PEM files of the certificate chain and of its unencrypted key",
            code="relay.certificate-unusable",
        ) from error
    return context


def connections_for(members: int) -> int:
    """Connections for a relay that carries all links of so many members."""
    return max(CONNECTIONS_MAX, 3 * members**2)


@dataclass(eq=False)
class _Visit:
    """One connection, from `host`. Its seats count for `source`. It ends at its deadline, or when `over` is set."""

    host: str
    source: str
    deadline: asyncio.Timeout
    over: asyncio.Event = field(default_factory=asyncio.Event)

    def allow(self, seconds: float | None) -> None:
        """End the visit so many seconds from now; None lifts the deadline."""
        if not self.over.is_set() and not self.deadline.expired():
            self.deadline.reschedule(None if seconds is None else asyncio.get_running_loop().time() + seconds)

    def end(self) -> None:
        self.allow(0)
        self.over.set()


@dataclass(frozen=True, eq=False)
class _End:
    """An admitted connection."""

    visit: _Visit
    websocket: _WebSocket


@dataclass(frozen=True, slots=True)
class _Call:
    """A call that waits. `answer` gets the end that answers, or None if the listener declines."""

    caller: _End
    key: bytes
    answer: asyncio.Future[_End | None]
    joined: asyncio.Event = field(default_factory=asyncio.Event)


class _Http(web.Server):
    """Knows the visit of each connection, and ends it with the connection."""

    def __init__(self, handler: Callable[[web.BaseRequest], Any]) -> None:
        super().__init__(handler, handler_cancellation=True, access_log=None, logger=_UNLOGGED, **_HTTP_LIMITS)
        self.visits: dict[web.RequestHandler, _Visit] = {}

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        super().connection_lost(handler, exc)
        if handler in self.visits:
            self.visits[handler].over.set()


class Relay:
    """A relay for all who know `token`.

    Args:
        tls: makes it `wss://`.
        connections_max: admitted connections.
        metrics: whether anyone may read `/metrics`. They name no key and no address.
        proxies: the reverse proxies that may name a caller's address.
    """

    def __init__(
        self,
        token: str,
        tls: ssl.SSLContext | None = None,
        connections_max: int = CONNECTIONS_MAX,
        *,
        metrics: bool = False,
        proxies: Sequence[Network] = (),
    ) -> None:
        self._token = token
        self._tls = tls
        self._metrics = metrics
        self._proxies = proxies
        self._waiting: Seats[_Visit] = Seats(WAITING_MAX)
        self._admitted: Seats[_Visit] = Seats(connections_max)
        self._listeners: dict[bytes, dict[bytes, _End]] = {}
        """By key and place."""
        self._calls: dict[bytes, _Call] = {}
        self._closing: set[asyncio.Task[bool]] = set()
        self.streams = 0
        self.bytes_forwarded = 0
        self.refused: Counter[str] = Counter(dict.fromkeys(("token", "full", "idle", "displaced"), 0))

    async def serve(self, server: socket.socket, others: Callable[[socket.socket, str], None] | None = None) -> None:
        """Serve a listening socket until cancelled, and close it.

        Args:
            others: takes over each connection that is not for the relay, with its host; see `shared_port`.
        """
        loop, http = asyncio.get_running_loop(), _Http(lambda request: self._handle(request, http))
        tasks: set[asyncio.Task[None]] = set()
        server.setblocking(False)
        try:
            while True:
                try:
                    connection, (host, *_) = await loop.sock_accept(server)
                except OSError:  # no file descriptor is left, or the client is gone
                    await asyncio.sleep(_ACCEPT_RETRY_S)
                    continue
                tasks.add(task := asyncio.create_task(self._visit(connection, host, http, others)))
                task.add_done_callback(tasks.discard)
                await asyncio.sleep(0)  # it takes its seat before the next one comes
        finally:
            server.close()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def collect(self) -> Iterator[Metric]:
        """The metrics, for `prometheus_client`."""
        for name, meaning, value in (
            ("waiting_connections", "Connections that have not proved the token yet.", len(self._waiting)),
            ("connections", "Admitted connections.", len(self._admitted)),
            ("connections_max", "The limit of admitted connections.", self._admitted.capacity),
            ("listeners", "Keys that wait for calls.", len(self._listeners)),
            ("streams", "Pairs of joined connections; a link has two.", self.streams),
        ):
            yield GaugeMetricFamily(f"p2pnode_relay_{name}", meaning, value)
        yield CounterMetricFamily("p2pnode_relay_forwarded_bytes", "Bytes of all streams.", self.bytes_forwarded)
        refused = CounterMetricFamily("p2pnode_relay_refused", "Connections that were turned away.", labels=["reason"])
        for reason, count in self.refused.items():
            refused.add_metric([reason], count)
        yield refused

    async def _visit(
        self, connection: socket.socket, host: str, http: _Http, others: Callable[[socket.socket, str], None] | None
    ) -> None:
        visit, handler = _Visit(host, source_of(host), asyncio.timeout(GREETING_S)), http()
        unclaimed: socket.socket | None = connection
        transport: asyncio.Transport | None = None
        try:
            async with visit.deadline:
                self._displace(self._waiting.push(visit, visit.source))
                if others is not None and not await comes_for_relay(connection):
                    unclaimed = None
                    others(connection, host)
                    return
                http.visits[handler], unclaimed = visit, None
                accept = asyncio.get_running_loop().connect_accepted_socket
                transport, _ = await accept(lambda: handler, connection, ssl=self._tls)
                set_socket_options(transport)
                await visit.over.wait()
        except TimeoutError:
            self.refused["idle"] += visit in self._waiting
        except OSError:  # a failed TLS handshake
            pass
        finally:
            visit.over.set()
            self._waiting.leave(visit)
            self._admitted.leave(visit)
            http.visits.pop(handler, None)
            if unclaimed is not None:
                unclaimed.close()
            if transport is not None:
                transport.abort()

    def _displace(self, visit: _Visit | None) -> None:
        if visit is not None:
            self.refused["displaced"] += 1
            visit.end()

    def _reseat(self, visit: _Visit, caller: str) -> None:
        """Count a waiting visit for its caller, whom a proxy names only in the request."""
        if caller != visit.host and visit in self._waiting:
            self._waiting.leave(visit)
            visit.source = source_of(caller)
            self._displace(self._waiting.push(visit, visit.source))

    async def _handle(self, request: web.BaseRequest, http: _Http) -> web.StreamResponse:
        if request.path.endswith(PATH) and (visit := http.visits.get(request.protocol)) is not None:
            websocket = web.WebSocketResponse(timeout=_LINGER_S, compress=False, max_msg_size=CHUNK_BYTES_MAX + 1)
            if websocket.can_prepare(request):
                self._reseat(visit, caller_behind(visit.host, request.headers.getall(HEADER, ()), self._proxies))
                await websocket.prepare(request)
                with suppress(OSError):
                    await self._greet(_End(visit, websocket))
                return websocket
            response = web.Response(status=HTTPStatus.UPGRADE_REQUIRED, headers={"Upgrade": "websocket"})
        elif request.path.endswith("/healthz"):
            response = web.json_response({"healthy": True})
        elif request.path.endswith("/metrics") and self._metrics:
            response = web.Response(body=generate_latest(self), headers={"Content-Type": CONTENT_TYPE_LATEST})
        else:
            response = web.Response(status=404)
        response.force_close()
        return response

    async def _greet(self, end: _End) -> None:
        visit, challenge = end.visit, secrets.token_bytes(ID_BYTES)
        await end.websocket.send_bytes(challenge)
        request = Request.verified(await _receive(end) or b"", challenge, self._token)
        if request is None or visit not in self._waiting:
            self.refused["token"] += request is None
            await _tell(end, RelayAnswer.REFUSED if request is None else RelayAnswer.FULL)
            return
        if (leaving := self._admitted.offer(visit, visit.source)) is visit:
            self.refused["full"] += 1
            await _tell(end, RelayAnswer.FULL)
            return
        self._displace(leaving)
        self._waiting.leave(visit)
        visit.allow(GREETING_S)
        serve = {
            RelayRequest.LISTEN: self._listen,
            RelayRequest.CALL: self._call,
            RelayRequest.ANSWER: self._answer,
        }.get(request.wish)
        await (_tell(end, RelayAnswer.GRANTED) if serve is None else serve(end, request))

    async def _listen(self, end: _End, request: Request) -> None:
        async def tick() -> None:
            with suppress(OSError):
                while True:
                    await asyncio.sleep(TICK_S)
                    await end.websocket.send_bytes(TICK)

        places = self._listeners.setdefault(request.key, {})
        if (earlier := places.get(request.place)) is not None:
            earlier.visit.end()
        places[request.place] = end
        ticking = asyncio.create_task(tick())
        try:
            end.visit.allow(_LISTENER_SILENCE_S)
            await _tell(end, RelayAnswer.GRANTED)
            while (message := await _receive(end)) is not None:
                if (call := self._take_call(message, request.key)) is not None:
                    call.answer.set_result(None)
                end.visit.allow(_LISTENER_SILENCE_S)
        finally:
            ticking.cancel()
            if places.get(request.place) is end:
                del places[request.place]
                if not places:
                    del self._listeners[request.key]

    async def _call(self, end: _End, request: Request) -> None:
        places = self._listeners.get(request.target, {})
        listener = places.get(request.place) or next(iter(places.values()), None)
        if listener is None:
            await _tell(end, RelayAnswer.ABSENT)
            return
        number = secrets.token_bytes(ID_BYTES)
        call = self._calls[number] = _Call(end, request.target, asyncio.get_running_loop().create_future())
        try:
            async with asyncio.timeout(ANSWER_S):
                await listener.websocket.send_bytes(number + request.key)
                other = await call.answer
        except OSError:
            await _tell(end, RelayAnswer.UNANSWERED)
            return
        finally:
            self._calls.pop(number, None)
        if other is None:
            await _tell(end, RelayAnswer.DECLINED)
            return
        self.streams += 1
        try:
            await _tell(end, RelayAnswer.GRANTED)
            await _tell(other, RelayAnswer.GRANTED)
            end.visit.allow(None)
            other.visit.allow(None)
            call.joined.set()
            await self._forward(end, other)
        finally:
            self.streams -= 1

    async def _answer(self, end: _End, request: Request) -> None:
        if (call := self._take_call(request.target, request.key)) is None:
            await _tell(end, RelayAnswer.ABSENT)
            return
        call.answer.set_result(end)
        await call.joined.wait()
        await self._forward(end, call.caller)

    def _take_call(self, number: bytes, key: bytes) -> _Call | None:
        call = self._calls.get(number)
        return call if call is not None and call.key == key and not call.answer.done() else None

    async def _forward(self, source: _End, sink: _End) -> None:
        """Copy one direction. The end of the source closes the sink, after the bytes that it has sent."""
        try:
            while (data := await _receive(source)) is not None:
                self.bytes_forwarded += len(data)
                await sink.websocket.send_bytes(data)
        finally:
            source.visit.allow(_LINGER_S)
            sink.visit.allow(_LINGER_S)
            self._closing.add(task := asyncio.create_task(sink.websocket.close()))
            task.add_done_callback(self._closing.discard)


async def _receive(end: _End) -> bytes | None:
    """The next message; None after the last."""
    message = await end.websocket.receive()
    return bytes(message.data) if message.type is WSMsgType.BINARY else None


async def _tell(end: _End, verdict: RelayAnswer) -> None:
    await end.websocket.send_bytes(bytes([verdict]))
