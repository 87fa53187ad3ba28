"""Brings a new member's home, which has the genesis of an earlier network, to the network that admitted it."""

import asyncio
import ssl
from collections.abc import Callable

from p2pnode.config.genesis import Genesis
from p2pnode.config.home import Home, load_genesis
from p2pnode.config.keys import NodeKey, PassphrasePrompt
from p2pnode.config.node_config import NodeConfig
from p2pnode.errors import ConfigError, WireError
from p2pnode.network.decisions import fetch_decision
from p2pnode.network.relay.connect import Route
from p2pnode.network.tls import client_context
from p2pnode.node.admission import admit
from p2pnode.node.membership.decisions import decision_of, enter, successor
from p2pnode.protocols.change import Decision

ASK_EVERY_S = 2.0


async def join(home: Home, ask: PassphrasePrompt, waiting: Callable[[], None]) -> Genesis:
    """Follow the network of the home's genesis through all changes, until one admits the home's key.

    Any member may tell of a change, since a quorum signed it. Members answer nobody before the change that admits them.
    A node that was a member before, and comes back, has its key in an old genesis, too. So it asks for the last one.

    Args:
        home: not in use by a running node.
        ask: returns the passphrase of a sealed key.
        waiting: called before each pause, while no further change is known.

    Returns:
        The genesis that has the key, which the home now has, too.

    Raises:
        ConfigError: if anything in the home is wrong or missing, or the home may not enter the network.
    """
    config = NodeConfig.load(home.config)
    genesis = load_genesis(home, config)
    admit(home, config, genesis)  # the settings that a policy names stay in every change
    key = NodeKey.load(home.key, ask)
    while True:
        decision = await _next_decision(genesis, client_context(home, genesis, key), key)
        if decision is not None:
            genesis = enter(home, genesis, decision)
        elif key.public_key.hex() in {member.public_key for member in genesis.members}:
            return genesis
        else:
            waiting()
            await asyncio.sleep(ASK_EVERY_S)


async def _next_decision(genesis: Genesis, tls: ssl.SSLContext, key: NodeKey) -> Decision | None:
    """The decision that ended this network, if a member knows one that its members made."""
    for answer in asyncio.as_completed(
        [fetch_decision(Route.to(genesis, peer, key), tls, genesis.network) for peer in genesis.committee.members]
    ):
        if (data := await answer) is None:
            continue
        try:
            decision = decision_of(data)
            successor(genesis, decision)
        except (WireError, ConfigError):
            continue  # of a Byzantine member
        return decision
    return None
