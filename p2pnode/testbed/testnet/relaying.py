"""The relay of `testnet --relay`. It runs in the testnet's process, and is the nodes' only way to each other."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from p2pnode.config.relay_url import RelayUrl
from p2pnode.network.relay.server import Relay, connections_for, new_token
from p2pnode.network.relay.service import allow_descriptors
from p2pnode.testbed.testnet.provider import free_ports

FOLDER = "relay"
"""In the testnet's folder, for `p2pnode relay`: the homes need their relay to continue."""


@asynccontextmanager
async def relaying(host: str, nodes: int) -> AsyncIterator[RelayUrl]:
    """Run a relay for so many nodes at this IP address."""
    (port,), connections = free_ports(1), connections_for(nodes)
    allow_descriptors(connections)
    url = RelayUrl(f"{host}:{port}", new_token())
    with socket.create_server((host, port), backlog=connections) as server:
        serving = asyncio.create_task(Relay(url.token, None, connections, metrics=True).serve(server))
        try:
            yield url
        finally:
            serving.cancel()
            await asyncio.wait([serving])
