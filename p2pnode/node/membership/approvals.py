"""Asks the running members for a proposed change, on behalf of an owner whose own node is stopped."""

import asyncio
import time
from collections.abc import Callable

from p2pnode.config.changes import ChangeDocument, applies
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.site.home import Home, member_index
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.network.decisions import fetch_approved
from p2pnode.network.routes import Routes
from p2pnode.network.tls import client_context

_RETRY_S = 1.0


async def fetch_changes(
    home: Home,
    genesis: Genesis,
    config: NodeConfig,
    key: NodeKey,
    prefix: str,
    patience_s: float,
    waiting: Callable[[], None],
) -> list[ChangeDocument]:
    """The possible changes that another owner approves, and whose hash begins with these digits.

    Args:
        waiting: called before each pause, while no member has one.
    """
    me = member_index(home, genesis, config.name)
    routes, tls = Routes(me, genesis, config, key), client_context(home, genesis, key)
    peers, deadline = [peer for peer in genesis.committee.members if peer != me], time.monotonic() + patience_s
    while True:
        answers = await asyncio.gather(*(fetch_approved(routes.to(peer), tls, prefix) for peer in peers))
        changes = (ChangeDocument.decode(one, "a change") for one in set(answers) if one and applies(genesis, one))
        found = [change for change in changes if change.digest.hex().startswith(prefix)]
        if found or time.monotonic() >= deadline:
            return found
        waiting()
        await asyncio.sleep(_RETRY_S)
