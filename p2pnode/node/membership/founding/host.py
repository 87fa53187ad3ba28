"""The founder's side: listens at its port and its relays, and answers by its roll until every site has the genesis."""

import asyncio
import errno
import socket
import ssl
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.relay_url import RelayUrl
from p2pnode.errors import ConfigError, Malformed, P2PNodeError, in_lines, with_remedy
from p2pnode.network.listener import listen
from p2pnode.network.relay.client import listen_at
from p2pnode.network.relay.failures import Failure
from p2pnode.node.membership.founding.messages import ROOM, OtherVersion, Reply, Request, encode, receive
from p2pnode.node.membership.founding.roll import Roll, Seat

STRANGERS_MAX = 64
"""Connections that have shown no right to a seat. A new one closes the oldest."""

CONNECTIONS_PER_SEAT_MAX = 4

HOLD_S = 10.0
"""A request that waits for other sites is answered after so long, or as soon as one of them acts."""

_REQUEST_S = 10.0
_STALL_S = 60.0
_GOODBYE_S = 2.0
_CHUNK_BYTES = 2**18

_Task = asyncio.Task[None]


class Host:
    """Serves a roll.

    Args:
        tls: presents the founder's certificate, and asks for none.
        start: gives the file of the offer's initial weights, if it has any.
    """

    def __init__(self, roll: Roll, key: NodeKey, tls: ssl.SSLContext, start: Callable[[], Path]) -> None:
        self._roll, self._key, self._tls, self._start = roll, key, tls, start
        self._tasks: set[_Task] = set()
        self._strangers: dict[_Task, None] = {}
        self._seated: dict[str, dict[_Task, None]] = {}
        self._changed = asyncio.Event()
        self._failure: BaseException | None = None

    @asynccontextmanager
    async def listening(
        self,
        address: str | None,
        relays: Sequence[RelayUrl],
        warn: Callable[[str], None],
        peers: Mapping[str | None, str] | None = None,
    ) -> AsyncIterator[None]:
        """Inside, sites can reach the founder.

        Args:
            peers: the other members by address. A relay at one of these begins only when that member approves.

        Raises:
            ConfigError: if the port is taken, or there is none and no relay admits the founder.
        """
        peers = peers or {}
        try:
            if address is not None:
                self._spawn(self._accept_at(open_port(address)))
            failures = await asyncio.gather(*(self._register(url, warn) for url in relays))
            failed = [(peers.get(url.address), one) for url, one in zip(relays, failures, strict=True) if one]
            problems = [
                (str(one), one.remedy if peer is None else f"none; it opens when {peer} runs `next approve`")
                for peer, one in failed
            ]
            if address is None and len(problems) == len(relays) and not any(peer for peer, _ in failed):
                text, remedy = in_lines(problems)
                raise ConfigError(text, remedy=remedy, code="relay.unreachable")
            for problem in problems:
                warn(with_remedy(*problem))
            yield
            if answering := [task for tasks in self._seated.values() for task in tasks]:
                await asyncio.wait(answering, timeout=_GOODBYE_S)
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    async def until(self, done: Callable[[], bool]) -> None:
        """Answer sites until the roll satisfies `done`.

        Raises:
            P2PNodeError: if an invitation expires unused, or the roll cannot be saved.
        """
        while not done():
            if self._failure is not None:
                raise self._failure
            if expired := self._roll.expired(time.time()):
                raise P2PNodeError(
                    f"the invitation of {', '.join(expired)} has expired",
                    remedy="repeat this command for a new one; sites that have joined keep their place",
                    code="invitation.expired",
                )
            await self._next_change(1.0)

    async def _next_change(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()

    async def _register(self, url: RelayUrl, warn: Callable[[str], None]) -> Failure | None:
        """The outcome of the first attempt. The founder stays registered, and warns when it loses the relay."""
        first: asyncio.Future[Failure | None] = asyncio.get_running_loop().create_future()
        registered = False

        def report(failure: Failure | None) -> None:
            nonlocal registered
            if not first.done():
                first.set_result(failure)
            elif registered and failure is not None:
                warn(f"{failure}; trying again")
            registered = failure is None

        def welcome(caller: bytes) -> bool:
            """Guests call by a key of their own. A member's key is that of a node, which looks for this one's."""
            memory = self._roll.memory
            cards = (*(seat.card for seat in memory.seats), *memory.before, *self._roll.terms.draft.members)
            return all(card is None or card.public_key != caller.hex() for card in cards)

        self._spawn(listen_at(url, self._key, lambda sock, _: self._take(sock), ROOM, welcome, report))
        return await first

    async def _accept_at(self, server: socket.socket) -> None:
        with server:
            server.setblocking(False)
            while True:
                try:
                    self._take((await asyncio.get_running_loop().sock_accept(server))[0])
                    await asyncio.sleep(0)  # closes what `_take` has cancelled
                except OSError as error:
                    await asyncio.sleep(0 if error.errno == errno.ECONNABORTED else 0.1)

    def _take(self, sock: socket.socket) -> None:
        task = self._spawn(self._serve(sock))
        task.add_done_callback(lambda _: sock.close())
        _join(self._strangers, task, STRANGERS_MAX)

    async def _serve(self, sock: socket.socket) -> None:
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
        with suppress(OSError, EOFError, Malformed):
            async with asyncio.timeout(_REQUEST_S):
                # The transport closes its copy later than `_take` closes the socket.
                transport, protocol = await loop.connect_accepted_socket(
                    lambda: asyncio.StreamReaderProtocol(reader), sock.dup(), ssl=self._tls
                )
            writer = asyncio.StreamWriter(transport, protocol, reader, loop)
            try:
                await self._answer(reader, writer)
                async with asyncio.timeout(_STALL_S):
                    await reader.read(1)  # the site hangs up when it has all
            finally:
                transport.abort()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.timeout(_REQUEST_S):
                request = await receive(Request, reader)
        except OtherVersion:
            writer.write(encode(Reply(refusal="version")))
            return
        if isinstance(seat := self._roll.seat_of(request, time.time()), Seat) and (task := asyncio.current_task()):
            self._strangers.pop(task, None)
            _join(self._seated.setdefault(seat.name, {}), task, CONNECTIONS_PER_SEAT_MAX)
        before, reply = self._roll.memory, self._roll.answer(request, time.time())
        if self._roll.memory is not before:
            self._changed.set()
            self._changed = asyncio.Event()
        elif reply.waiting and request.kind in ("accept", "reveal", "confirm"):
            await self._next_change(HOLD_S)
            reply = self._roll.progress(request.kind)
        writer.write(encode(reply))
        if request.kind == "start" and reply.refusal is None and self._roll.terms.start_bytes:
            with self._start().open("rb") as file:
                while chunk := file.read(_CHUNK_BYTES):
                    writer.write(chunk)
                    async with asyncio.timeout(_STALL_S):
                        await writer.drain()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> _Task:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: _Task) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self._failure = task.exception()


def _join(group: dict[_Task, None], task: _Task, most: int) -> None:
    """Add a connection to a group, and close the oldest one of a full group."""
    if len(group) >= most:
        oldest = next(iter(group))
        del group[oldest]
        oldest.cancel()
    group[task] = None
    task.add_done_callback(lambda _: group.pop(task, None))


def open_port(address: str) -> socket.socket:
    """A listening socket. Raises `ConfigError` if there can be none."""
    try:
        return listen(address)
    except OSError as error:
        raise ConfigError(
            f"cannot listen at {address}: {error.strerror}",
            remedy="free the port, or choose another",
            code="address.cannot-listen",
        ) from error
