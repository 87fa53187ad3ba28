"""A site's side of a relay: it calls a key, or listens under its own.

A stream reaches its user as one end of a socket pair. So TLS, back-pressure and buffers work as on any other socket.
"""

import asyncio
import random
import select
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from http import HTTPStatus
from typing import Any, cast

import aiohttp
from aiohttp.client_proto import ResponseHandler

from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.settings import split_address
from p2pnode.errors import LinkError
from p2pnode.network.relay.failures import Blocked, Cause, Failure, Way, failure_of
from p2pnode.network.relay.greeting import (
    CHUNK_BYTES_MAX,
    ID_BYTES,
    PATH,
    TICK,
    TICK_S,
    RelayAnswer,
    RelayRequest,
    Request,
    place_of,
)
from p2pnode.network.relay.outbound import OPENED, hand_over, open_socket, proxy_for, trusted_roots

type _WebSocket = aiohttp.ClientWebSocketResponse[Any]

_ANSWERS_MAX = 64
"""Calls from one relay that a listener answers at a time."""

_LINGER_S = 10.0
"""Seconds for the last bytes of a stream that its user has closed."""

_FIRST_PAUSE_S, _PAUSE_MAX_S = 0.05, 2.0
_JITTER = random.SystemRandom()

_UNKNOWN_ISSUER = (2, 18, 19, 20, 21)
"""OpenSSL's X509_V_ERR codes for a chain that ends at no trusted root."""

_REFUSALS = {
    RelayAnswer.REFUSED: (Cause.TOKEN_REFUSED, "it refuses the token in the URL"),
    RelayAnswer.FULL: (Cause.RELAY_FULL, "it is full"),
    RelayAnswer.ABSENT: (Cause.ABSENT, "the peer is not there"),
    RelayAnswer.DECLINED: (Cause.DECLINED, "the peer is there, but declines this key"),
    RelayAnswer.UNANSWERED: (Cause.ABSENT, "the peer does not answer"),
}

_bridges: set[asyncio.Task[None]] = set()
"""The loop keeps only weak references to tasks."""


def way_through(relay: RelayUrl) -> Way:
    """The way to a relay. A wrong `HTTPS_PROXY` fails only when the way is tried."""
    proxy = None
    with suppress(Blocked):
        proxy = None if relay.local else proxy_for(relay.address)
    return Way(relay.address, relay, None if proxy is None else proxy.address)


async def call(relay: RelayUrl, identity: NodeKey, key: bytes, room: bytes, seconds: float) -> socket.socket:
    """A stream to the listener of this key.

    Raises:
        OSError, Blocked: if there is none.
    """
    return await _stream(relay, identity, RelayRequest.CALL, room, key, seconds)


async def check(relay: RelayUrl, identity: NodeKey, seconds: float) -> None:
    """Raise as `call` unless the relay admits this site."""
    async with _granted(relay, identity, RelayRequest.CHECK, b"", bytes(ID_BYTES), seconds):
        pass


async def listen_at(
    relay: RelayUrl,
    identity: NodeKey,
    accept: Callable[[socket.socket, bytes], None],
    room: bytes = b"",
    welcome: Callable[[bytes], bool] = lambda caller: True,
    report: Callable[[Failure | None], None] = lambda failure: None,
    seconds: float = 10.0,
) -> None:
    """Take calls for the identity's key until cancelled, and register again whenever the relay is lost.

    Args:
        accept: takes over each stream, with the key that the relay names as its caller. A relay can lie about it.
        room: tells apart several listeners of one key. A call goes to that of its room, else to any.
        welcome: whether to answer a call of this key.
        report: gets None after each registration, and the failure after each loss or failed attempt.
    """
    answers: set[asyncio.Task[None]] = set()

    async def answer(number: bytes, caller: bytes) -> None:
        with suppress(OSError, LinkError):  # the caller learns of it, and tries again
            accept(await _stream(relay, identity, RelayRequest.ANSWER, room, number, seconds), caller)

    async def take_calls(websocket: _WebSocket) -> None:
        while True:
            async with asyncio.timeout(3 * TICK_S):
                message = await _receive(websocket, len(TICK), 2 * ID_BYTES)
                number, caller = message[:ID_BYTES], message[ID_BYTES:]
                if caller and len(answers) < _ANSWERS_MAX and welcome(caller):
                    answers.add(task := asyncio.create_task(answer(number, caller)))
                    task.add_done_callback(answers.discard)
                else:
                    await websocket.send_bytes(number)  # returns a tick, or declines a call

    loop, pause = asyncio.get_running_loop(), _FIRST_PAUSE_S
    try:
        while True:
            began = loop.time()
            try:
                async with _granted(relay, identity, RelayRequest.LISTEN, room, bytes(ID_BYTES), seconds) as websocket:
                    report(None)
                    await take_calls(websocket)
            except (OSError, LinkError) as error:
                report(failure_of(way_through(relay), error))
            pause = _FIRST_PAUSE_S if loop.time() - began > TICK_S else min(2 * pause, _PAUSE_MAX_S)
            await asyncio.sleep(pause * _JITTER.uniform(0.5, 1.5))
    finally:
        for task in answers:
            task.cancel()


class _Connector(aiohttp.BaseConnector):
    """Gives aiohttp the connection that `outbound` opens. Its own connector sends no CONNECT for `ws://`."""

    def __init__(self, connection: socket.socket, tls: ssl.SSLContext | None, host: str) -> None:
        super().__init__()
        self._connection = connection
        self._options: dict[str, Any] = {} if tls is None else {"ssl": tls, "server_hostname": host}
        self._transport: asyncio.Transport | None = None
        self._used = False

    async def _create_connection(self, *_: object, **__: object) -> ResponseHandler:
        if self._used:
            raise Blocked(Cause.NOT_A_RELAY, "what answers there redirects or hangs up, and is no relay")
        self._used = True
        try:
            self._transport, protocol = await hand_over(self._connection, self._factory, self._options)
        except ssl.SSLCertVerificationError as error:
            if error.verify_code in _UNKNOWN_ISSUER:
                raise Blocked(Cause.UNKNOWN_ROOT, "its certificate is from an unknown root") from error
            raise Blocked(Cause.BAD_CERTIFICATE, f"its certificate is invalid: {error.verify_message}") from error
        except (ssl.SSLError, ConnectionError) as error:
            raise Blocked(Cause.NOT_A_RELAY, "what answers there has no TLS") from error
        return protocol

    def abort(self) -> None:
        """Close without waiting for a relay that reads nothing."""
        if self._transport is not None:
            self._transport.abort()
        elif not self._used:
            self._connection.close()


@asynccontextmanager
async def _granted(
    relay: RelayUrl, identity: NodeKey, wish: RelayRequest, room: bytes, target: bytes, seconds: float
) -> AsyncIterator[_WebSocket]:
    """A WebSocket on which the relay has granted this wish."""
    tls = trusted_roots() if relay.secure else None
    proxy = None if relay.local else proxy_for(relay.address)
    connection = await open_socket(relay.local or relay.address, proxy, seconds)
    connector = _Connector(connection, tls, split_address(relay.address)[0])
    async with aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.DummyCookieJar()) as session:
        try:
            async with asyncio.timeout(seconds):
                websocket = await _upgrade(session, relay)
                request = Request(wish, identity.public_key, place_of(relay.location, room), target)
                await websocket.send_bytes(request.encode(await _receive(websocket, ID_BYTES), relay.token, identity))
                (verdict,) = await _receive(websocket, 1)
            if verdict != RelayAnswer.GRANTED:
                known = verdict in _REFUSALS
                raise Blocked(
                    *_REFUSALS[RelayAnswer(verdict)] if known else (Cause.NOT_A_RELAY, "its answer is unknown")
                )
            yield websocket
        finally:
            connector.abort()


async def _upgrade(session: aiohttp.ClientSession, relay: RelayUrl) -> _WebSocket:
    try:
        return await session.ws_connect(f"{relay}{PATH}", max_msg_size=CHUNK_BYTES_MAX + 1)
    except aiohttp.WSServerHandshakeError as error:
        if error.status in (407, 511):
            raise Blocked(Cause.PROXY_NEEDED, f"a proxy on the way wants a login (status {error.status})") from error
        if error.status == HTTPStatus.UPGRADE_REQUIRED:
            detail = f"a proxy on the way drops the headers that open a WebSocket (status {error.status})"
            raise Blocked(Cause.UPGRADE_DROPPED, detail) from error
        if error.status in (502, 503, 504):
            raise Blocked(Cause.CLOSED, f"the proxy in front of it cannot reach it (status {error.status})") from error
        raise Blocked(Cause.NOT_A_RELAY, f"what answers there opens no WebSocket (status {error.status})") from error
    except aiohttp.ClientError as error:
        raise Blocked(Cause.NOT_A_RELAY, "what answers there is no relay") from error


async def _receive(websocket: _WebSocket, *lengths: int) -> bytes:
    message = await websocket.receive()
    if message.type is not aiohttp.WSMsgType.BINARY:
        raise Blocked(Cause.BROKEN, "it closed the connection")
    if len(message.data) not in lengths:
        raise Blocked(Cause.NOT_A_RELAY, "it sends what no relay sends")
    return cast(bytes, message.data)


async def _stream(
    relay: RelayUrl, identity: NodeKey, wish: RelayRequest, room: bytes, target: bytes, seconds: float
) -> socket.socket:
    async with AsyncExitStack() as opened:
        websocket = await opened.enter_async_context(_granted(relay, identity, wish, room, target, seconds))
        near, far = socket.socketpair()
        OPENED.update((near, far))
        near.setblocking(False)
        far.setblocking(False)
        opened.enter_context(far)
        _bridges.add(task := asyncio.create_task(_bridge(websocket, far, opened.pop_all())))
        task.add_done_callback(_bridges.discard)
    await asyncio.sleep(0)  # the bridge begins, so that it also ends in good order
    return near


async def _bridge(websocket: _WebSocket, far: socket.socket, opened: AsyncExitStack) -> None:
    """Copy both ways until one end closes."""
    loop = asyncio.get_running_loop()

    async def send() -> None:
        with suppress(OSError):
            while data := await loop.sock_recv(far, CHUNK_BYTES_MAX):
                await websocket.send_bytes(data)
                await asyncio.sleep(0)  # neither call waits while its buffer has room
        await websocket.close()

    async def receive() -> None:
        with suppress(OSError):
            while (message := await websocket.receive()).type is aiohttp.WSMsgType.BINARY:
                await loop.sock_sendall(far, message.data)
            far.shutdown(socket.SHUT_RDWR)

    async with opened:
        tasks = asyncio.create_task(send()), asyncio.create_task(receive())
        try:
            # Both may wait for a relay that stalls, and would not notice that the user has left.
            while not _hung_up(far) and not any(task.done() for task in tasks):
                await asyncio.wait(tasks, timeout=_LINGER_S, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.wait(tasks, timeout=_LINGER_S)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


def _hung_up(connection: socket.socket) -> bool:
    poll = select.poll()
    poll.register(connection, select.POLLHUP)
    return bool(poll.poll(0))
