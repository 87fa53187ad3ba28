"""All links of a node: one to every other member, which either of the two opens.

A genesis with `vectors = "plain"` has vector channels without TLS, for networks that nobody else can listen to: TLS
takes more of a core than everything else a vector costs. An attacker on the path can then read vectors and cut the
channel. It cannot forge them, as members signed their digests. The node blames no peer for bytes from such a channel.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Collection, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from p2pnode.arrays.vectors import WireVector
from p2pnode.config.genesis import Genesis, read_json
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.settings import check
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, LinkError
from p2pnode.monitoring.log import Log
from p2pnode.monitoring.situation.advice import if_moved, why_unlinked
from p2pnode.monitoring.situation.state import Advice, Knowledge, PeerState, RunState
from p2pnode.network.channels import IncomingVector
from p2pnode.network.codec import Heartbeat, WireMessage, encode
from p2pnode.network.dialer import Dialer
from p2pnode.network.discovery import Discovery
from p2pnode.network.health.connectivity import Connectivity
from p2pnode.network.link import CHANNELS, Delegate, Link, LinkCallbacks
from p2pnode.network.listener import Listener
from p2pnode.network.own_address import foreign_address_in
from p2pnode.network.rate_limits import PeerRateLimiter, allowance
from p2pnode.network.relay.failures import Cause, HungUp, Unreachable
from p2pnode.network.request import certificate_of
from p2pnode.network.routes import Routes
from p2pnode.network.tls import client_context, server_context
from p2pnode.network.versions import WIRE_VERSIONS
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.proposals import approved_document

if TYPE_CHECKING:
    from p2pnode.network.relay.server import Relay

TRAFFIC = tuple(f"{channel}_{direction}" for channel in CHANNELS for direction in ("sent", "received"))
"""Keys of `Mesh.traffic`."""

_WARNINGS_MAX = 1024
"""Different warnings of one event that are logged. Non-members must neither fill the log nor hide other events."""

_STARTING_S = 30.0
"""Members start in any order. For so long, a peer that does not listen is no cause for a warning."""

_HANG_UPS_MIN = 2
"""A peer refuses this node if it hangs up so often, with no answer in between. A stopping peer may hang up once."""

_DEAD_LINKS_EVERY_S = 1.0

_ADDRESSES_EVERY_S = 3.0

_SEEK_RELAY_AFTER_S = 3.0
"""Seconds without a link to a member after which the node asks its peers whether they relay."""


class Mesh:
    """All links of one node.

    The mesh reports all events of its links to `delegate`. Without `identity`, it loads the key from the home, where it
    must not be sealed. `partials` keeps vectors that a lost link interrupted.
    """

    def __init__(
        self,
        me: PeerId,
        home: Home,
        genesis: Genesis,
        config: NodeConfig,
        delegate: Delegate,
        log: Log,
        identity: NodeKey | None = None,
        partials: PartialTransfers[IncomingVector] | None = None,
    ) -> None:
        self.me = me
        self.partials: PartialTransfers[IncomingVector] = partials if partials is not None else PartialTransfers()
        self._home = home
        self._genesis = genesis
        self._last_read: object = None
        self._config = config
        self._delegate = delegate
        self._log = log
        self._peers = [peer for peer in genesis.committee.members if peer != me]
        self._members = {der: PeerId(i) for i, der in enumerate(genesis.certificates_der)}
        allowed = allowance(genesis.resolved_recipe, genesis.committee, genesis.training.steps)
        self._limiters = {peer: PeerRateLimiter(allowed) for peer in genesis.committee.members}
        self._starts_until = time.monotonic() + _STARTING_S
        callbacks = LinkCallbacks(
            self._new_link,
            self._established,
            self._identify,
            delegate.is_allowed,
            self._log_once,
            self._no_link,
            delegate.in_other_network,
            delegate.decision_after,
            delegate.last_vouch,
            lambda prefix: approved_document(home, prefix),
            self.link,
            self._connectivity,
        )
        identity = identity or NodeKey.load(home.key)
        self._routes = routes = Routes(me, genesis, config, identity)
        self._discovery = Discovery(me, genesis, config, log)
        tls = client_context(home, genesis, identity)
        self._dialer = Dialer(me, genesis, config, tls, callbacks, WIRE_VERSIONS, routes, self._discovery)
        tls, served = server_context(home, genesis, identity), own_relay(home, genesis, config, identity)
        self._listener = Listener(me, genesis, config, tls, callbacks, self._spawn, WIRE_VERSIONS, routes, served)
        self._links: dict[PeerId, Link] = {}
        self._obstacles: dict[PeerId, Advice] = {}
        self._absent: set[PeerId] = set()
        self._hang_ups: Counter[PeerId] = Counter()
        self._have_refused: set[PeerId] = set()
        self.knowledge: Knowledge = lambda peer: (self.peer_state(peer), RunState.TRAINING)
        """Returns all that the node knows of a peer and of its run. The runtime adds what the links do not show."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._warnings: dict[str, set[str]] = {}
        self._replaced: Counter[tuple[PeerId, str]] = Counter()
        """Bytes of links that were replaced, by member and key of `TRAFFIC`."""

    async def start(self) -> None:
        """Listen, and begin to open links.

        Raises:
            LinkError: if the address cannot be listened on.
        """
        self._listener.start()
        self._listener.register()
        await self._discovery.start()
        for peer in self._peers:
            self._spawn(self._dialer.maintain(peer, self._listener.is_answering))
        self._spawn(self._watch_links())
        self._spawn(self._watch_addresses())
        if self._genesis.vectors != "plain":
            self._spawn(self._seek_relays())

    async def stop(self) -> None:
        """Stop listening, and close every link once its peer has read all messages; see `Link.leave`."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        open_links = self._open_links(None)
        self._listener.stop(sparing=[channel.transport for link in open_links for channel in link.channels.values()])
        try:
            for link in open_links:
                link.leave()
            await asyncio.gather(*(link.down.wait() for link in open_links))
        finally:
            for link in open_links:
                link.close()
        await self._discovery.stop()
        await self._listener.stop_relaying()

    @property
    def connected(self) -> tuple[PeerId, ...]:
        """Members whose link is up, by index."""
        return tuple(peer for peer, link in sorted(self._links.items()) if link.up)

    def link(self, peer: PeerId) -> Link | None:
        """The link to a member, if it is up."""
        link = self._links.get(peer)
        return link if link is not None and link.up else None

    def unlinked(self, peer: PeerId) -> frozenset[PeerId]:
        """The members to which a peer has no link, by its last heartbeat; none where no link to it is up."""
        return link.unlinked if (link := self.link(peer)) else frozenset()

    def relay(self, peer: PeerId) -> str | None:
        """The relay that carries the link to a member, without its token; None for a direct link, or none."""
        return str(link.relay) if (link := self.link(peer)) and link.relay else None

    def wire_version(self, peer: PeerId) -> int | None:
        """The wire version of the link to a member; None where no link is up."""
        return link.version if (link := self.link(peer)) else None

    def receiving(self, peer: PeerId) -> tuple[int, int] | None:
        """The bytes so far and in all of the vector that a member is sending; None if it sends none."""
        return link.vectors.receiving if (link := self.link(peer)) else None

    def obstacle(self, peer: PeerId) -> str | None:
        """Why the last attempt to open a link to a member failed; None where a link is up, or none was tried."""
        return None if self.link(peer) or peer not in self._obstacles else str(why_unlinked(*self.knowledge(peer)))

    def peer_state(self, peer: PeerId) -> PeerState:
        """Returns what the links show of a member. Any thread may call this."""
        members = self._genesis.members
        return PeerState(
            members[peer].name,
            linked=self.link(peer) is not None,
            was_linked=peer in self._links,
            relayed=self.relay(peer) is not None,
            unlinked=[members[one].name for one in sorted(self.unlinked(peer)) if one < len(members)],
            obstacle=self._obstacles.get(peer),
            absent=peer in self._absent,
            refuses=self._hang_ups[peer] >= _HANG_UPS_MIN,
            has_refused=peer in self._have_refused,
        )

    @property
    def bytes_sent(self) -> int:
        return self._total("sent")

    @property
    def bytes_received(self) -> int:
        return self._total("received")

    def traffic(self, peer: PeerId) -> dict[str, int]:
        """Bytes to and from a member since the start, by channel and direction; see `TRAFFIC`."""
        link = self._links.get(peer)
        current = link.traffic if link is not None else {}
        return {name: self._replaced[peer, name] + current.get(name, 0) for name in TRAFFIC}

    def _total(self, direction: str) -> int:
        replaced = sum(count for (_, name), count in self._replaced.items() if name.endswith(direction))
        channels = (channel for link in self._links.values() for channel in link.channels.values())
        return replaced + sum(one.bytes_sent if direction == "sent" else one.bytes_received for one in channels)

    def send(self, to: PeerId, message: WireMessage) -> None:
        """Send a message to one member, if it is connected."""
        self.broadcast(message, (to,))

    def broadcast(self, message: WireMessage, to: Collection[PeerId] | None = None) -> None:
        """Send a message to these members, or to all for None, where connected."""
        data = encode(message)
        for peer in self._links if to is None else to:
            link = self._links.get(peer)
            if link is not None and link.up:
                link.control.send(data)

    def stream(self, to: PeerId | None, slot: Slot, digest: Digest, vector: WireVector, offset: int = 0) -> None:
        """Send a vector from byte `offset` on to one member, or to all for None, where connected."""
        for link in self._open_links(to):
            link.vectors.send(slot, digest, vector, offset)

    async def ask_for_decision(self, peer: PeerId, network: bytes | None = None) -> bytes | None:
        """What a member knows of the end of a network, by default this one: an encoded decision, to be verified."""
        return await self._dialer.ask_for_decision(peer, network)

    async def ask_for_vouch(self, peer: PeerId) -> bytes | None:
        """The encoded vouch with which a member has left this network."""
        return await self._dialer.ask_for_vouch(peer)

    def pause(self, peer: PeerId, paused: bool) -> None:
        """Stop or resume reading a member's messages."""
        for link in self._open_links(peer):
            link.control.pause(paused)

    def retry(self) -> None:
        """Ask the delegate again about vectors that it let wait."""
        for link in self._open_links(None):
            link.vectors.retry()

    def close(self, peer: PeerId, reason: BaseException) -> None:
        """Close the link to a member, which may open it again."""
        link = self._links.get(peer)
        if link is not None:
            link.lost(reason)

    def disconnect_banned(self, peer: PeerId, reason: BaseException) -> None:
        """Close the link and all other connections of a member. It can reconnect when the delegate allows it."""
        self.close(peer, reason)
        self._listener.disconnect(peer)

    def _open_links(self, to: PeerId | None) -> list[Link]:
        """The link to one member, or all for None, where they are up."""
        links = self._links.values() if to is None else filter(None, [self._links.get(to)])
        return [link for link in links if link.up]

    def _connectivity(self) -> Connectivity:
        return Connectivity.of({link.peer: link.unlinked for link in self._open_links(None)})

    async def _watch_links(self) -> None:
        """Send heartbeats, and close dead links, so that they are reopened as soon as the network heals."""
        while True:
            await asyncio.sleep(_DEAD_LINKS_EVERY_S)
            heartbeat = Heartbeat(tuple(peer for peer in self._peers if self.link(peer) is None))
            for link in self._open_links(None):
                link.tick(_DEAD_LINKS_EVERY_S, heartbeat)

    async def _watch_addresses(self) -> None:
        """Follows the addresses that the owner corrects, and warns if the machine has lost the site's own."""
        name = self._genesis.members[self.me].name
        while True:
            await asyncio.sleep(_ADDRESSES_EVERY_S)
            if (genesis := await asyncio.to_thread(self._corrected_genesis)) is not None:
                for member in genesis.members:
                    if member not in self._genesis.members:
                        self._log.info("address corrected", member=member.name, address=member.where)
                self._genesis = genesis
                self._routes.follow(genesis)
                self._listener.register()
            foreign = await asyncio.to_thread(foreign_address_in, self._genesis, name)
            # A site behind a forwarded port must not get a warning at every start.
            if foreign is not None and foreign.is_in_own_subnet:
                note = foreign.note_for_member(name, self._home.path)
                self._log_once("wrong address", reason=note.message, code=note.code)

    def _corrected_genesis(self) -> Genesis | None:
        """Returns the home's genesis if it is that of this network, with other addresses or relays. It may block."""
        with suppress(OSError, ConfigError):
            if (values := read_json(self._home.genesis)) != self._last_read:
                self._last_read = values
                # Unlike `Genesis.load`, this imports no plug-in that another network's genesis may name.
                stored = check(Genesis, values, self._home.genesis)
                if stored.network == self._genesis.network and stored.members != self._genesis.members:
                    return self._genesis.model_copy(update={"members": stored.members})
        return None

    async def _seek_relays(self) -> None:
        """Ask peers for their relays while they have links that this node lacks. Each link is asked once.

        A question costs a handshake. So the node asks none while it has more links at each look than ever before.
        """
        asked: dict[PeerId, Link] = {}
        lacking: set[PeerId] = set()
        most = 0
        while True:
            before, lacking = lacking, {p for p in self._peers if self.link(p) is None and self._delegate.is_allowed(p)}
            links = self._open_links(None)
            are_opening, most = len(links) > most, max(most, len(links))
            for link in () if are_opening else links:
                may_relay = self._genesis.members[link.peer].address is not None
                if may_relay and asked.get(link.peer) is not link and (before & lacking) - link.unlinked:
                    asked[link.peer] = link
                    self._spawn(self._ask_for_relay(link.peer))
            await asyncio.sleep(_SEEK_RELAY_AFTER_S)

    async def _ask_for_relay(self, peer: PeerId) -> None:
        if (offer := await self._dialer.ask_for_relay(peer)) is not None:
            self._routes.hear_offer(peer, offer)
            self._listener.register()

    def _new_link(self, peer: PeerId) -> Link:
        plain = self._genesis.vectors == "plain"
        return Link(peer, self._delegate, self._config, self._limiters[peer], self.partials, plain)

    def _established(self, link: Link) -> None:
        """Replace the member's link by this one, and begin to read it."""
        old = self._links.get(link.peer)
        if old is not None:
            self._replaced.update({(link.peer, name): count for name, count in old.traffic.items()})
            old.lost(LinkError("replaced by a newer link"))
        if self.me < link.peer:  # the peer gives up an attempt that crossed this node's
            self._listener.drop_half_open(link.peer)
        self._links[link.peer], link.up_since = link, time.monotonic()
        if link.relay is not None:
            self._log.info("relayed", peer=self._genesis.members[link.peer].name, relay=str(link.relay))
            self._spawn(self._dialer.prefer_direct(link))
        self._obstacles.pop(link.peer, None)
        self._absent.discard(link.peer)
        del self._hang_ups[link.peer]
        self._delegate.connected(link.peer)
        for channel in link.channels.values():
            channel.resume()

    def _identify(self, transport: asyncio.Transport) -> PeerId | None:
        return self._members.get(certificate_of(transport))

    def expect_late_starts(self) -> None:
        """For a while, a peer that does not listen yet causes no warning. The caller names such peers itself."""
        self._starts_until = max(self._starts_until, time.monotonic() + _STARTING_S)

    def _no_link(self, peer: PeerId, cause: str | Unreachable | HungUp) -> None:
        """Records why an attempt to open a link has failed, and logs what the node makes of that."""
        before = self.obstacle(peer)
        last = cause.failures[-1] if isinstance(cause, Unreachable) and cause.failures else None
        remedy = "" if last is None or last.cause is Cause.BROKEN else last.remedy
        if last is not None and last.may_be_a_move:
            remedy = if_moved(self._home.path, self._genesis.members[peer].name, remedy)
        self._obstacles[peer] = Advice(str(cause), remedy)
        absent = last is not None and last.cause in (Cause.CLOSED, Cause.ABSENT)
        (self._absent.add if absent else self._absent.discard)(peer)
        # A refusal stays known while the peer is unreachable, since it may have finished during the ban.
        if isinstance(cause, HungUp):
            self._hang_ups[peer] += 1
        elif isinstance(cause, str):
            del self._hang_ups[peer]
        state, run = self.knowledge(peer)
        if state.refuses:
            self._have_refused.add(peer)
        may_pass = (absent and time.monotonic() < self._starts_until) or isinstance(cause, HungUp)
        reason = str(why_unlinked(state, run))
        if not (run.is_over or state.finished) and (state.refuses or not may_pass):
            self._log_once("no link yet", peer=state.name, reason=reason)
        elif reason != before:
            self._log.info("no link yet", peer=state.name, reason=reason)

    def _log_once(self, event: str, **details: str) -> None:
        warning, logged = str(sorted(details.items())), self._warnings.setdefault(event, set())
        if warning not in logged and len(logged) < _WARNINGS_MAX:
            logged.add(warning)
            self._log.warning(event, **details)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def own_relay(home: Home, genesis: Genesis, config: NodeConfig, identity: NodeKey) -> Relay | None:
    """The relay that a member serves by `relay = true`.

    Raises:
        ConfigError: if it cannot.
    """
    if not config.relay:
        return None
    # Only a member that serves a relay loads the server.
    from p2pnode.network.relay.server import Relay, connections_for, member_token, relay_context

    if genesis.vectors == "plain":
        raise ConfigError(
            'relay = true: vectors = "plain" are never relayed',
            remedy="remove that line of node.toml",
            code="relay.plain-vectors",
        )
    tls = None
    if config.relay_certificate is not None:
        tls = relay_context(
            home.path / config.relay_certificate, home.path / (config.relay_key or config.relay_certificate)
        )
    return Relay(member_token(identity), tls, connections_for(len(genesis.members)))
