"""The one function that connects to a peer: at its address, through a proxy, or through a relay.

The ways race as in RFC 8305: each begins when the one before has failed or had its head start, and the first complete
handshake wins. So a direct connection is preferred, and a firewall that drops packets costs one head start.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Self

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.settings import split_address
from p2pnode.errors import LinkError
from p2pnode.network.addresses import try_addresses
from p2pnode.network.relay.failures import Blocked, Failure, Unreachable, Way, failure_of
from p2pnode.network.relay.outbound import hand_over, open_direct, open_socket, proxy_for

HEAD_START_S = 1.0


@dataclass(frozen=True, slots=True)
class Route:
    """All that a caller knows of how to reach a peer.

    Args:
        identity: the caller's key, which relays ask for.
        key: the peer's public key.
        address: the peer's host:port, if it has an open port.
        relays: where the peer listens.
        room: see `client.listen_at`.
    """

    identity: NodeKey
    key: bytes
    address: str | None = None
    relays: tuple[RelayUrl, ...] = ()
    room: bytes = b""

    @classmethod
    def to(cls, genesis: Genesis, peer: int, identity: NodeKey, room: bytes | None = None) -> Self:
        """The route to a member. `room` is `genesis.first_network`, for a caller that has it at hand."""
        member = genesis.members[peer]
        relays = tuple(map(RelayUrl.parse, member.relays))
        return cls(identity, bytes.fromhex(member.public_key), member.address, relays, room or genesis.first_network)

    def ways(self) -> list[Way]:
        """By preference. The address is also tried without the proxy, which seldom leads to peers in the same LAN."""
        ways = []
        if self.address is not None:
            ways.append(Way(self.address))
            with suppress(Blocked):  # a wrong HTTPS_PROXY must not stop direct links
                if (proxy := proxy_for(self.address)) is not None:
                    ways.append(Way(self.address, proxy=proxy.address))
        if self.relays:
            from p2pnode.network.relay import client  # Only a node that uses a relay loads the client.

            ways += map(client.way_through, self.relays)
        return ways


@dataclass(frozen=True, slots=True)
class Connection[Speaker: asyncio.BaseProtocol]:
    """An open connection, and the way that it took."""

    transport: asyncio.Transport
    protocol: Speaker
    way: Way


async def connect[Speaker: asyncio.BaseProtocol](
    route: Route,
    protocol: Callable[[], Speaker],
    tls: ssl.SSLContext | None = None,
    check: Callable[[asyncio.Transport], None] | None = None,
    seconds: float = 10.0,
    ways: Sequence[Way] | None = None,
) -> Connection[Speaker]:
    """Connect to a peer by the first way that works.

    Args:
        protocol: makes the protocol of each attempt.
        tls: runs from end to end. Without it, relays and proxies can read and change the bytes.
        check: raises `LinkError` if another one than the peer has answered.
        seconds: for each step of an attempt.
        ways: those to try, if not all of the route.

    Raises:
        Unreachable: with the failure of each way.
    """

    async def shake_hands(connection: socket.socket, way: Way) -> Connection[Speaker]:
        options: dict[str, Any] = {}
        if tls is not None:
            host = split_address(way.address)[0] if way.relay is None else ""
            options = {"ssl": tls, "server_hostname": host}
        async with asyncio.timeout(seconds):
            transport, made = await hand_over(connection, protocol, options)
        try:
            if check is not None:
                check(transport)
        except BaseException:
            transport.abort()
            raise
        return Connection(transport, made, way)

    async def attempt(way: Way) -> Connection[Speaker] | Failure:
        async def at(ip: str) -> Connection[Speaker]:
            return await shake_hands(await open_direct(ip, split_address(way.address)[1]), replace(way, ip=ip))

        try:
            if way.relay is not None:
                from p2pnode.network.relay import client

                return await shake_hands(
                    await client.call(way.relay, route.identity, route.key, route.room, seconds), way
                )
            if way.proxy is not None:
                return await shake_hands(await open_socket(way.address, proxy_for(way.address), seconds), way)
            if way.ip is None:
                return await try_addresses(way.address, seconds, at)
            async with asyncio.timeout(seconds):
                return await at(way.ip)
        except (OSError, LinkError) as error:
            return failure_of(way, error)

    waiting = list(route.ways() if ways is None else ways)
    attempts: list[asyncio.Task[Connection[Speaker] | Failure]] = []
    winner: Connection[Speaker] | None = None
    try:
        while waiting or not all(task.done() for task in attempts):
            if waiting:
                attempts.append(asyncio.create_task(attempt(waiting.pop(0))))
            running = [task for task in attempts if not task.done()]
            await asyncio.wait(running, timeout=HEAD_START_S if waiting else None, return_when=asyncio.FIRST_COMPLETED)
            for task in attempts:
                if task.done() and isinstance(outcome := task.result(), Connection):
                    winner = outcome
                    return winner
        raise Unreachable(*(outcome for task in attempts if isinstance(outcome := task.result(), Failure)))
    finally:
        for task in attempts:
            ended = not task.cancel() and not task.cancelled() and task.exception() is None
            if ended and isinstance(outcome := task.result(), Connection) and outcome is not winner:
                outcome.transport.abort()


class StreamEnd(asyncio.StreamReaderProtocol):
    """A protocol for `connect` that `streams_of` turns into streams."""

    def __init__(self) -> None:
        self.reader = asyncio.StreamReader()
        super().__init__(self.reader)


def streams_of(connection: Connection[StreamEnd]) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader = connection.protocol.reader
    return reader, asyncio.StreamWriter(connection.transport, connection.protocol, reader, asyncio.get_running_loop())


async def check_relay(relay: RelayUrl, identity: NodeKey, seconds: float = 10.0) -> Failure | None:
    """Why this site cannot use a relay; None if it can. It takes no listener's place."""
    from p2pnode.network.relay import client

    try:
        await client.check(relay, identity, seconds)
    except (OSError, LinkError) as error:
        return failure_of(client.way_through(relay), error)
    return None
