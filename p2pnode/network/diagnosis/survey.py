"""This module tests a site's connections for `p2pnode doctor`: to its peers, to its relays, and to its own port.

It changes nothing.
"""

import asyncio
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey, presented_key
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import LinkError, P2PNodeError
from p2pnode.monitoring.client import node_status
from p2pnode.network.diagnosis.probe import ProbeResult, probe_own_address, probe_peers
from p2pnode.network.health.connectivity import Connectivity
from p2pnode.network.listener import listen
from p2pnode.network.own_address import ForeignAddress, foreign_address_in
from p2pnode.network.relay.connect import Route, check_relay, connect
from p2pnode.network.relay.failures import Cause, Failure
from p2pnode.protocols.header import PeerId


@dataclass(frozen=True)
class Survey:
    """A Survey holds the results of testing one site's connections to its peers, its relays and its own address.

    Args:
        me: the index of this site's member.
        answers: the result of the test connection to each other member.
        views: the links of each running member that reports them, this site's node included.
        own_trouble: the reason why this site's address does not lead to its port. It is None if the address does, or if
            the site has no address.
        relays: for each relay at which this site listens, the reason why it cannot, or None if it can.
        intercepted: the members at whose address a certificate appears that no node would have, as when a firewall
            inspects TLS.
        lacked: the site's address, if it does not lead to its port, and the machine does not have it.
        home: the folder of the site's home, which remedies name.
    """

    me: PeerId
    answers: Mapping[PeerId, ProbeResult]
    views: Mapping[PeerId, Connectivity] = field(default_factory=dict)
    own_trouble: str | None = None
    relays: Mapping[RelayUrl, Failure | None] = field(default_factory=dict)
    intercepted: frozenset[PeerId] = frozenset()
    lacked: ForeignAddress | None = None
    home: Path | None = None


def survey(
    home: Home, genesis: Genesis, config: NodeConfig, me: PeerId, identity: NodeKey, patience_s: float, *, runs: bool
) -> Survey:
    """Test the connections to all members, to this site's relays and to its own address, and return the results.

    Args:
        me: the index of this site's member.
        patience_s: the time limit of an attempt to connect, in seconds.
        runs: whether this home's node is running at present.
    """
    members, card = genesis.committee.members, genesis.members[me]
    answers = dict(zip(members, probe_peers(home, genesis, identity, members, patience_s), strict=True))
    views = {peer: one.view for peer, one in answers.items() if one.member == peer and one.view is not None}
    if runs and (view := _own_view(home, genesis)) is not None:
        views[me] = view
    own = answers.pop(me)
    trouble = None if card.address is None else _own_trouble(own, me, card.address, config, patience_s, runs=runs)
    relays = [RelayUrl.parse(url) for url in card.relays]
    foreign = {peer: one for peer, answer in answers.items() for one in answer.failures if _is_foreign(one)}

    async def look() -> tuple[list[Failure | None], list[bool]]:
        return await asyncio.gather(
            asyncio.gather(*(check_relay(relay, identity, patience_s) for relay in relays)),
            asyncio.gather(
                *(_intercepted(Route.to(genesis, peer, identity), one, patience_s) for peer, one in foreign.items())
            ),
        )

    failures, shown = asyncio.run(look())
    intercepted = frozenset(peer for peer, found in zip(foreign, shown, strict=True) if found)
    lacked = None if trouble is None else foreign_address_in(genesis, card.name)
    return Survey(me, answers, views, trouble, dict(zip(relays, failures, strict=True)), intercepted, lacked, home.path)


def _own_view(home: Home, genesis: Genesis) -> Connectivity | None:
    """Return the links of this home's running node, or None if it does not answer or is in another network.

    They come from the node's local status endpoint, because a site behind NAT may not reach its own public address.
    """
    try:
        status = node_status(home)
    except P2PNodeError:
        return None
    if status["network"] != genesis.network.hex():
        return None
    peers = {member.name: PeerId(i) for i, member in enumerate(genesis.members)}
    links = (link for link in status["links"] if link["peer"] in status["connected"])
    return Connectivity.of({peers[link["peer"]]: [peers[name] for name in link.get("unlinked", ())] for link in links})


def _own_trouble(
    answer: ProbeResult, me: PeerId, address: str, config: NodeConfig, patience_s: float, *, runs: bool
) -> str | None:
    """Return the reason why this site's public address does not lead directly to its node's port, or None if it does.

    If the node runs, `answer`, the result of probing it, decides. Otherwise this function listens on the port for a
    test.
    """
    if runs:
        if answer.member == me and answer.way is not None and answer.way.relay is not None:
            return "only a relay does"
        return None if answer.member == me else answer.trouble or "another member answers"
    try:
        server = listen(config.listen)
    except OSError as error:
        return error.strerror
    with server:
        return probe_own_address(server, address, patience_s)


def _is_foreign(failure: Failure) -> bool:
    return failure.cause is Cause.FOREIGN_CERTIFICATE


async def _intercepted(route: Route, failure: Failure, seconds: float) -> bool:
    """Connect again by the way that failed, and return whether something other than a node, such as a firewall,
    answers.

    Every node of every network has an Ed25519 certificate, so any other certificate gives True. If the connection
    fails, the result is False.
    """
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # It is safe not to verify the certificate, because nothing is sent on this connection.
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    try:
        transport = (await connect(route, asyncio.Protocol, tls, seconds=seconds, ways=[failure.way])).transport
    except LinkError:
        return False
    certificate = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
    transport.abort()
    return presented_key(certificate or b"") is None
