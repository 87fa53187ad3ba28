"""This module checks whether members can be reached, by one TLS request to each. This site's node need not run."""

import asyncio
import secrets
import socket
import ssl
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from email.utils import parsedate_to_datetime

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.settings import split_address
from p2pnode.config.site.home import Home
from p2pnode.network.addresses import try_addresses
from p2pnode.network.health.connectivity import Connectivity
from p2pnode.network.link import other_network, other_network_error
from p2pnode.network.relay.connect import Route
from p2pnode.network.relay.failures import Cause, Failure, Unreachable, Way, failure_of
from p2pnode.network.request import get
from p2pnode.network.tls import client_context
from p2pnode.network.versions import WIRE_VERSIONS, announced_versions
from p2pnode.protocols.header import PeerId


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """A ProbeResult says who answered a test connection to a member's address or relay, or why no member did.

    Args:
        member: the index of the member that answered, which may be another than expected, or None if no member did.
        refused: whether a server answered that has another genesis, or no wire version in common with this node.
        trouble: the reason why no member answered.
        clock_apart_s: the seconds by which the member's clock is ahead of this machine's.
        view: the links that the member reports to have, or None if it does not report them.
        way: the address, relay or proxy by which the answer came, or None if there was no answer.
        failures: the cause of the failure on each way that was tried, if there was no answer.
    """

    member: PeerId | None
    refused: bool = False
    trouble: str = ""
    clock_apart_s: float = 0.0
    view: Connectivity | None = None
    way: Way | None = None
    failures: tuple[Failure, ...] = ()


def probe_peers(
    home: Home, genesis: Genesis, identity: NodeKey, peers: Sequence[PeerId], patience_s: float
) -> list[ProbeResult]:
    """Connect to all these members concurrently, and return for each, in order, who answered or why nobody did.

    The probes authenticate with the key `identity` and the home's certificate. `patience_s` is the time limit of an
    attempt, in seconds.
    """
    context, room = client_context(home, genesis, identity), genesis.first_network
    routes = [Route.to(genesis, peer, identity, room) for peer in peers]

    async def probe_all() -> list[ProbeResult]:
        return await asyncio.gather(*(_probe(genesis, route, context, patience_s) for route in routes))

    return asyncio.run(probe_all())


async def _probe(genesis: Genesis, route: Route, context: ssl.SSLContext, patience_s: float) -> ProbeResult:
    try:
        answer = await get(route, context, "/v1/links", patience_s)
    except Unreachable as error:
        refused = any(failure.cause in (Cause.FOREIGN_CERTIFICATE, Cause.DECLINED) for failure in error.failures)
        trouble = error.failures[0].detail if len(error.failures) == 1 else str(error)
        return ProbeResult(None, refused, trouble, failures=error.failures)
    head = answer.head
    if (versions := announced_versions(head)) is not None and WIRE_VERSIONS.common(versions) is None:
        return ProbeResult(None, refused=True, trouble=WIRE_VERSIONS.explain_refusal(versions), way=answer.way)
    if (theirs := other_network(head, genesis.network)) is not None:
        return ProbeResult(None, refused=True, trouble=str(other_network_error(theirs, genesis)), way=answer.way)
    member = PeerId(genesis.certificates_der.index(answer.certificate))
    view = Connectivity.parse(answer.body or b"", len(genesis.members))
    return ProbeResult(member, clock_apart_s=_clock_apart(head), view=view, way=answer.way)


def probe_own_address(server: socket.socket, address: str, patience_s: float) -> str | None:
    """Test whether a connection to the site's own public `address` arrives at the listening socket `server`.

    Return None if it does, and else the reason why not. `patience_s` is the time limit of an attempt, in seconds.
    """
    token = secrets.token_bytes(16)

    async def probe() -> None:
        arrived = asyncio.Event()

        class Receiver(asyncio.Protocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                self._close = opened.callback(transport.close)

            def data_received(self, data: bytes) -> None:
                # Peers may connect meanwhile, so only the token shows that the probe has arrived.
                if data == token:
                    arrived.set()
                self._close()

        async def send(ip: str) -> None:
            _, writer = await asyncio.open_connection(ip, split_address(address)[1])
            opened.callback(writer.close)
            writer.write(token)
            await arrived.wait()

        with ExitStack() as opened:
            opened.callback((await asyncio.get_running_loop().create_server(Receiver, sock=server)).close)
            await try_addresses(address, patience_s, send)

    try:
        asyncio.run(probe())
    except OSError as error:
        return failure_of(Way(address), error).detail
    return None


def _clock_apart(head: bytes) -> float:
    """Return the seconds by which the sender's clock is ahead of this machine's, from the Date line of an HTTP head.

    Return 0 if the head has no valid date.
    """
    for line in head.decode("latin-1").split("\r\n"):
        name, _, value = line.partition(":")
        if name.lower() == "date":
            try:
                return parsedate_to_datetime(value.strip()).timestamp() - time.time()
            except ValueError:
                return 0.0
    return 0.0
