"""Opens a link to each member that has none. Both ends dial, so one open port is enough for a pair.

If two attempts cross, both ends keep the link that the member of the lower index opened.
"""

import asyncio
import random
import secrets
import ssl
from functools import partial

from p2pnode.config.genesis import Genesis
from p2pnode.config.node_config import NodeConfig
from p2pnode.config.settings import split_address
from p2pnode.errors import LinkError
from p2pnode.network.addresses import try_addresses
from p2pnode.network.decisions import fetch_decision, fetch_vouch
from p2pnode.network.link import (
    CHANNELS,
    CONTROL,
    PAIR_DIGITS,
    UPGRADE_HEADERS,
    VECTORS,
    Link,
    LinkCallbacks,
    ReadExactly,
    describe_networks,
    other_network,
    peer_headers,
    upgraded,
)
from p2pnode.network.versions import WireVersions, announced_versions
from p2pnode.protocols.header import PeerId

_FIRST_PAUSE_S = 0.05
"""Pause before the second attempt; it doubles up to `reconnect_s`. The nodes of a network start in any order."""

_HEAD_START = 1 / 40
"""Share of `handshake_s` by which the member of the lower index dials first, so that attempts rarely cross."""

_JITTER = random.SystemRandom()
"""Not the global generator, which the user's script may have seeded."""


class Dialer:
    """Connects to members at their addresses in the genesis."""

    def __init__(
        self,
        me: PeerId,
        genesis: Genesis,
        config: NodeConfig,
        tls: ssl.SSLContext,
        callbacks: LinkCallbacks,
        versions: WireVersions,
    ) -> None:
        self._me = me
        self._genesis = genesis
        self._network = genesis.network
        self._config = config
        self._tls = tls
        self._mesh = callbacks
        self._versions = versions

    async def maintain(self, peer: PeerId) -> None:
        """Keep a link to this peer open until cancelled, except while it is banned."""
        address, seconds = self._genesis.members[peer].address, self._config.handshake_s
        head_start = _HEAD_START * seconds if peer < self._me else 0.0
        pause = _FIRST_PAUSE_S
        await asyncio.sleep(head_start)
        while True:
            if self._mesh.link_to(peer) is None and self._mesh.is_allowed(peer):
                try:
                    await try_addresses(address, seconds, partial(self._open, peer))
                except (OSError, LinkError) as error:
                    if self._mesh.link_to(peer) is None:
                        self._mesh.no_link(peer, str(error) or type(error).__name__)
            if (link := self._mesh.link_to(peer)) is not None:
                await link.down.wait()
                await asyncio.sleep(head_start)
                pause = _FIRST_PAUSE_S
            await asyncio.sleep(pause * _JITTER.uniform(0.5, 1.5))
            pause = min(2 * pause, self._config.reconnect_s)

    async def ask_for_decision(self, peer: PeerId) -> bytes | None:
        """See `Mesh.ask_for_decision`."""
        return await fetch_decision(self._genesis.members[peer].address, self._tls, self._network)

    async def ask_for_vouch(self, peer: PeerId) -> bytes | None:
        """See `Mesh.ask_for_vouch`."""
        address, certificate = self._genesis.members[peer].address, self._genesis.certificates_der[peer]
        return await fetch_vouch(address, certificate, self._tls, self._network)

    async def _open(self, peer: PeerId, ip: str) -> None:
        link = self._mesh.new_link(peer)
        pair = secrets.token_hex(PAIR_DIGITS // 2)
        try:
            for name in CHANNELS:
                await self._open_channel(link, name, pair, ip)
        except BaseException:
            link.close()
            raise
        if link.up and (self._me < peer or self._mesh.link_to(peer) is None):
            self._mesh.established(link)
        else:
            link.down.set()  # the delegate never heard of it
            link.close()

    async def _open_channel(self, link: Link, name: str, pair: str, ip: str) -> None:
        address = self._genesis.members[link.peer].address
        plain = name == VECTORS and link.plain_vectors
        host, port = split_address(address)
        nbytes = len(upgraded(self._network, self._versions))
        transport, reply = await asyncio.get_running_loop().create_connection(
            lambda: ReadExactly(nbytes),
            ip,
            port,
            ssl=None if plain else self._tls,
            server_hostname=None if plain else host,
            ssl_handshake_timeout=None if plain else self._config.handshake_s,
        )
        if self._mesh.link_to(link.peer) is not None:
            reply.done.cancel()
            transport.close()  # after an abort, the peer would log a failed handshake
            raise LinkError("the peer opened a link meanwhile")
        if plain:
            transport.write(pair.encode())
        else:
            found = self._mesh.identify(transport)
            if found != link.peer:
                reply.done.cancel()
                transport.abort()
                other = "a non-member" if found is None else self._genesis.members[found].name
                raise LinkError(f"{address} is {other}; correct the address in the genesis")
            headers = f"{peer_headers(self._network, self._versions)}Host: {address.rpartition(':')[0]}\r\n"
            transport.write(f"GET /v1/link/{name}?pair={pair} HTTP/1.1\r\n{headers}{UPGRADE_HEADERS}\r\n".encode())
        try:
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

    def _check_answer(self, peer: PeerId, answer: bytes) -> int:
        """The wire version that the peer's answer to a request leads to.

        Raises:
            LinkError: if the peer refused the request.
        """
        versions, network = announced_versions(answer), self._network
        if versions is None:
            raise LinkError("the peer refused the link")
        if (version := self._versions.common(versions)) is None:
            raise LinkError(self._versions.explain_refusal(versions))
        if (theirs := other_network(answer, network)) is not None:
            self._mesh.in_other_network(peer)
            raise LinkError(describe_networks(theirs, network))
        if answer.startswith(b"HTTP/1.1 403 "):
            raise LinkError("the peer's release must dial this node itself. Remedy: if it cannot, upgrade the peer")
        if answer != upgraded(network, versions):
            raise LinkError("the peer refused the link")
        return version
