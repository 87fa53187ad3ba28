"""A node's routes to its peers, and the relays at which it listens.

A node listens at the relays on its card. A member with `relay = true` also serves a relay at its own port, and gives
its token to members that ask by `GET /v1/relay`. So two members that cannot reach each other meet there, with no entry
in the genesis.
"""

import re
from contextlib import suppress
from dataclasses import replace

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.relay_url import RELAYS_MAX, TOKEN, RelayUrl
from p2pnode.config.settings import split_address
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.network.relay.connect import Route
from p2pnode.network.relay.failures import Way
from p2pnode.protocols.header import PeerId

_OFFER = re.compile(rf"(wss?) ({TOKEN})".encode())
_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "127.0.0.1"}


def sole_relays(genesis: Genesis) -> list[RelayUrl]:
    """The relays on the cards without which no n−f members can all link to each other.

    Members with neither an address nor a second relay lose their links to each other. A member's relay fails with it.
    """
    cards = [(member.address, {RelayUrl.parse(url) for url in member.relays}) for member in genesis.members]
    relays = {str(relay): relay for _, listed in cards for relay in listed}
    sole = []
    for name, relay in sorted(relays.items()):
        stranded = sum(address is None and set(map(str, listed)) == {name} for address, listed in cards)
        hosts = sum(address == relay.address for address, _ in cards)
        linked = len(cards) - (stranded - 1 + hosts)
        if stranded > 1 and linked < genesis.committee.gather_quorum:
            sole.append(relay)
    return sole


class Routes:
    """Chooses the ways to each peer. After a relayed link has ended, the next attempt leaves its relay out."""

    def __init__(self, me: PeerId, genesis: Genesis, config: NodeConfig, identity: NodeKey) -> None:
        self.room = genesis.first_network
        self.identity = identity
        self._me = me
        self._genesis = genesis
        self._config = config
        self._own_token: str | None = None
        if config.relay:
            from p2pnode.network.relay.server import member_token  # Only a member that serves a relay loads the server.

            self._own_token = member_token(identity)
        self._offered: dict[PeerId, RelayUrl] = {}
        self._avoided: dict[PeerId, list[RelayUrl]] = {}

    @property
    def own(self) -> tuple[RelayUrl, ...]:
        """The relays at which this node listens."""
        return self.to(self._me).relays

    @property
    def offer(self) -> bytes | None:
        """The answer to `GET /v1/relay`; None if this node serves none."""
        scheme = "ws" if self._config.relay_certificate is None else "wss"
        return None if self._own_token is None else f"{scheme} {self._own_token}".encode()

    def follow(self, genesis: Genesis) -> None:
        """Takes the addresses and relays of another copy of this network's genesis."""
        for peer, relay in self._offered.items():
            self._offered[peer] = replace(relay, address=genesis.members[peer].address or relay.address)
        self._genesis = genesis

    def hear_offer(self, peer: PeerId, offer: bytes) -> None:
        """Take a member's answer to `GET /v1/relay`. Its relay can be only at its address in the genesis."""
        found, address = _OFFER.fullmatch(offer), self._genesis.members[peer].address
        if found is not None and address is not None and len(self._offered) < RELAYS_MAX:
            with suppress(ValueError):
                self._offered.setdefault(peer, RelayUrl.parse(f"{found[1].decode()}://{address}/{found[2].decode()}"))

    def to(self, peer: PeerId) -> Route:
        route = Route.to(self._genesis, peer, self.identity, self.room)
        offered = (relay for member, relay in sorted(self._offered.items()) if member != peer)
        return replace(route, relays=tuple(map(self.localized, dict.fromkeys((*route.relays, *offered)))))

    def ways(self, peer: PeerId) -> list[Way]:
        """The ways for the next attempt. Plain vectors take neither a proxy nor a relay."""
        ways, avoided = self.to(peer).ways(), self._avoided.get(peer, [])
        if self._genesis.vectors == "plain":
            return ways[:1]
        while avoided and all(way.relay in (None, *avoided) for way in ways):
            avoided.pop(0)
        return [way for way in ways if way.relay not in avoided]

    def avoid(self, peer: PeerId, relay: RelayUrl | None) -> None:
        """Note that a link through this relay has failed."""
        if relay is not None and relay not in (avoided := self._avoided.setdefault(peer, [])):
            avoided.append(relay)

    def relent(self, peer: PeerId) -> None:
        """Note that no way led to the peer: the relay that was avoided longest gets another chance."""
        del self._avoided.get(peer, [])[:1]

    def localized(self, relay: RelayUrl) -> RelayUrl:
        """The relay, as this node reaches it."""
        if relay.token != self._own_token:
            return relay
        host, port = split_address(self._config.listen)
        return replace(relay, local=f"{_LOOPBACK[host]}:{port}" if host in _LOOPBACK else self._config.listen)
