"""Brings a new member's home, which has the genesis of an earlier network, to the network that admitted it."""

import asyncio
import ssl
from collections.abc import Callable

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey, PassphrasePrompt
from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, WireError
from p2pnode.network.decisions import fetch_decision
from p2pnode.network.relay.connect import Route
from p2pnode.network.tls import client_context
from p2pnode.node.admission import admit
from p2pnode.node.membership.decisions import decision_of, enter, require_not_past, successor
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
        decision = await _next_decision(genesis, client_context(home, genesis, key), key, genesis)
        if decision is not None:
            genesis = enter(home, genesis, decision)
        elif key.public_key.hex() in {member.public_key for member in genesis.members}:
            return genesis
        else:
            waiting()
            await asyncio.sleep(ASK_EVERY_S)


async def admission(
    home: Home, key: NodeKey, trusted: Genesis, running: Genesis, waiting: Callable[[], None]
) -> tuple[list[Decision], Genesis]:
    """Wait until the members admit a key. It changes nothing.

    Args:
        home: has the key's certificate.
        trusted: where the decisions begin: `running`, or an earlier network in which the home took part.
        running: the network into which the site was invited.
        waiting: as for `join`.

    Returns:
        The decisions that lead from `trusted` through `running` to the present network, and its genesis.

    Raises:
        ConfigError: if they pass `running` by.
    """
    genesis, decisions, passed = trusted, list[Decision](), False
    while True:
        passed = passed or genesis.network == running.network
        if not passed:
            require_not_past(genesis, running)
        asked = genesis if passed else running
        if (decision := await _next_decision(genesis, client_context(home, asked, key), key, asked)) is not None:
            genesis = successor(genesis, decision)
            decisions.append(decision)
        elif passed and key.public_key.hex() in {member.public_key for member in genesis.members}:
            return decisions, genesis
        else:
            waiting()
            await asyncio.sleep(ASK_EVERY_S)


async def _next_decision(genesis: Genesis, tls: ssl.SSLContext, key: NodeKey, asked: Genesis) -> Decision | None:
    """The decision that ended a network, if a member of `asked` knows one that holds."""
    for answer in asyncio.as_completed(
        [fetch_decision(Route.to(asked, peer, key), tls, genesis.network) for peer in asked.committee.members]
    ):
        if (data := await answer) is None:
            continue
        try:
            decision = decision_of(data)
            successor(genesis, decision)
        except WireError, ConfigError:
            continue  # of a Byzantine member
        return decision
    return None
