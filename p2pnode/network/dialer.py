"""Opens a link to each member that has none. Both ends dial, so one open port is enough for a pair.

If two attempts cross, both ends keep the link that the member of the lower index opened. A direct link replaces a
relayed one.
"""

import asyncio
import random
import secrets
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import LinkError
from p2pnode.monitoring.situation.advice import address_command
from p2pnode.network.decisions import fetch_decision, fetch_from, fetch_vouch
from p2pnode.network.discovery import Discovery
from p2pnode.network.link import (
    CHANNELS,
    CONTROL,
    PAIR_DIGITS,
    UPGRADE_HEADERS,
    VECTORS,
    Link,
    LinkCallbacks,
    ReadExactly,
    other_network,
    other_network_error,
    peer_headers,
    upgraded,
)
from p2pnode.network.relay.connect import HEAD_START_S, connect
from p2pnode.network.relay.failures import HungUp, Unreachable, Way
from p2pnode.network.routes import Routes
from p2pnode.network.versions import WireVersions, announced_versions
from p2pnode.protocols.header import PeerId

_FIRST_PAUSE_S = 0.05
"""Pause before the second attempt; it doubles up to `reconnect_s`. The nodes of a network start in any order."""

_HEAD_START = 1 / 40
"""Share of `handshake_s` by which the member of the lower index dials first, so that attempts rarely cross."""

_HEAD_STARTS_MAX = 20
"""A starting node extends the head start to at most so many times its length, while peers are opening links to it."""

_DIRECT_PAUSE_MAX_S = 120.0
"""Longest pause between two attempts to replace a relayed link by a direct one."""

_JITTER = random.SystemRandom()
"""Not the global generator, which the user's script may have seeded."""


class Dialer:
    """Connects to members by their routes."""

    def __init__(
        self,
        me: PeerId,
        genesis: Genesis,
        config: NodeConfig,
        tls: ssl.SSLContext,
        callbacks: LinkCallbacks,
        versions: WireVersions,
        routes: Routes,
        discovery: Discovery,
    ) -> None:
        self._routes = routes
        self._discovery = discovery
        self._me = me
        self._genesis = genesis
        self._network = genesis.network
        self._config = config
        self._tls = tls
        self._mesh = callbacks
        self._versions = versions

    async def maintain(self, peer: PeerId, is_answering: Callable[[], bool] = bool) -> None:
        """Keep a link to this peer open until cancelled, except while it is banned.

        `is_answering` says whether peers are opening links to this node. If many nodes start on a busy machine, that
        takes long, and a second attempt for each pair would double the work.
        """
        head_start = _HEAD_START * self._config.handshake_s if peer < self._me else 0.0
        if self._genesis.members[peer].address is None and self._genesis.members[self._me].address is not None:
            head_start = HEAD_START_S  # the peer may get a direct link
        pause = _FIRST_PAUSE_S
        for _ in range(_HEAD_STARTS_MAX):
            await asyncio.sleep(head_start)
            if peer > self._me or self._mesh.link_to(peer) is not None or not is_answering():
                break
        while True:
            if self._mesh.link_to(peer) is None and self._mesh.is_allowed(peer):
                try:
                    await self._discovery.reach(peer, partial(self._dial, peer))
                except (OSError, LinkError) as error:
                    if isinstance(error, Unreachable):
                        self._routes.relent(peer)
                    if self._mesh.link_to(peer) is None:
                        reason = error if isinstance(error, Unreachable | HungUp) else str(error)
                        self._mesh.no_link(peer, reason or "the peer does not answer")
            if (link := self._mesh.link_to(peer)) is not None:
                await link.down.wait()
                self._routes.avoid(peer, link.relay)
                await asyncio.sleep(head_start)
                pause = _FIRST_PAUSE_S
            await asyncio.sleep(pause * _JITTER.uniform(0.5, 1.5))
            pause = min(2 * pause, self._config.reconnect_s)

    async def prefer_direct(self, link: Link) -> None:
        """Try to replace a relayed link by a direct one, as long as it is up."""
        pause = self._config.reconnect_s
        while ways := [way for way in self._routes.ways(link.peer) if way.relay is None]:
            with suppress(TimeoutError):
                async with asyncio.timeout(pause * _JITTER.uniform(0.5, 1.5)):
                    await link.down.wait()
            if not link.up:
                return
            with suppress(OSError, LinkError):
                await self._open(link.peer, ways)
            pause = min(2 * pause, _DIRECT_PAUSE_MAX_S)

    async def ask_for_decision(self, peer: PeerId, network: bytes | None = None) -> bytes | None:
        """See `Mesh.ask_for_decision`."""
        return await fetch_decision(self._routes.to(peer), self._tls, network or self._network)

    async def ask_for_vouch(self, peer: PeerId) -> bytes | None:
        """See `Mesh.ask_for_vouch`."""
        certificate = self._genesis.certificates_der[peer]
        return await fetch_vouch(self._routes.to(peer), certificate, self._tls, self._network)

    async def ask_for_relay(self, peer: PeerId) -> bytes | None:
        """The member's offer of its relay; None if it serves none."""
        return await fetch_from(self._routes.to(peer), self._genesis.certificates_der[peer], self._tls, "/v1/relay")

    async def _dial(self, peer: PeerId, address: str | None) -> None:
        """Open a link by the peer's route, or at another address that it has announced."""
        own = address is None or address == self._genesis.members[peer].address
        await self._open(peer, self._routes.ways(peer) if own else [Way(str(address))])

    async def _open(self, peer: PeerId, ways: Sequence[Way]) -> None:
        link = self._mesh.new_link(peer)
        pair = secrets.token_hex(PAIR_DIGITS // 2)
        try:
            for name in CHANNELS:
                ways = [await self._open_channel(link, name, pair, ways)]
        except BaseException:
            self._routes.avoid(peer, link.relay)
            link.close()
            raise
        if link.up and (self._me < peer or self._is_needed(link)):
            self._mesh.established(link)
        else:
            link.down.set()  # the delegate never heard of it
            link.close()

    def _is_needed(self, link: Link) -> bool:
        present = self._mesh.link_to(link.peer)
        return present is None or (present.relay is not None and link.relay is None)

    def _check_member(self, peer: PeerId, transport: asyncio.Transport) -> None:
        if (found := self._mesh.identify(transport)) != peer:
            other = "a non-member" if found is None else self._genesis.members[found].name
            command = address_command(None, self._genesis.members[peer].name)
            raise LinkError(f"it is {other}; correct the address in the genesis, by {command}")

    async def _open_channel(self, link: Link, name: str, pair: str, ways: Sequence[Way]) -> Way:
        """Open a channel by one of these ways, and return that."""
        plain, seconds = name == VECTORS and link.plain_vectors, self._config.handshake_s
        reader = partial(ReadExactly, len(upgraded(self._network, self._versions)))
        tls, check = (None, None) if plain else (self._tls, partial(self._check_member, link.peer))
        try:
            connection = await connect(self._routes.to(link.peer), reader, tls, check, seconds, ways)
        except Unreachable as error:
            if link.channels:  # the way has worked a moment ago
                raise LinkError(error.text) from error
            raise
        transport, reply, link.relay = connection.transport, connection.protocol, connection.way.relay
        if not self._is_needed(link):
            link.relay = None  # it has not failed
            transport.close()  # after an abort, the peer would log a failed handshake
            raise LinkError("the peer opened a link meanwhile")
        if plain:
            transport.write(pair.encode())
        else:
            host = connection.way.address.rpartition(":")[0]
            headers = f"{peer_headers(self._network, self._versions)}Host: {host}\r\n"
            transport.write(f"GET /v1/link/{name}?pair={pair} HTTP/1.1\r\n{headers}{UPGRADE_HEADERS}\r\n".encode())
        try:
            async with asyncio.timeout(seconds):
                version = self._check_answer(link.peer, await reply.done)
        except BaseException:  # also the timeout
            transport.abort()
            raise
        if name == CONTROL:  # anyone on the path may change the answer of a plain vector channel
            link.version = version
        if transport.is_closing():
            raise LinkError("the peer closed the connection")
        if not self._mesh.is_allowed(link.peer):
            transport.abort()
            raise LinkError("the peer was banned during the handshake")
        link.attach(name, transport)
        return connection.way

    def _check_answer(self, peer: PeerId, answer: bytes) -> int:
        """The wire version that the peer's answer to a request leads to.

        Raises:
            LinkError: if the peer refused the request.
        """
        versions, network = announced_versions(answer), self._network
        if versions is None:
            raise LinkError("the peer refused the link")
        if (version := self._versions.common(versions)) is None:
            raise self._versions.refusal(versions)
        if (theirs := other_network(answer, network)) is not None:
            self._mesh.in_other_network(peer, theirs)
            raise other_network_error(theirs, self._genesis)
        if answer != upgraded(network, versions):
            raise LinkError("the peer refused the link")
        return version
