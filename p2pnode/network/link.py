"""The link to one peer: a control channel for messages and a vector channel. It is up while both are open.

A node's last messages must arrive, or its peers wait for it in vain. So it ends the control channel first, behind these
messages, and the vector channel when the peer has answered. So the peer reads them before it sees an end.
A killed process closes both channels at once, so a link also outlives its vector channel until its messages are read.
Vectors on their way are dropped.
"""

import asyncio
import re
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol, cast

from p2pnode.arrays.vectors import WireVector
from p2pnode.config.genesis import Genesis
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import LinkError, WireError
from p2pnode.network.channels import Channel, ControlChannel, IncomingVector, VectorChannel
from p2pnode.network.codec import Heartbeat, WireMessage, decode, encode
from p2pnode.network.health import stalls
from p2pnode.network.health.connectivity import Connectivity
from p2pnode.network.health.liveness import SILENCE_S, Pulse, set_socket_options
from p2pnode.network.rate_limits import PeerRateLimiter
from p2pnode.network.relay.failures import HungUp, Unreachable
from p2pnode.network.versions import WireVersions
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission
from p2pnode.system.network_name import network_name

CONTROL, VECTORS = CHANNELS = ("control", "bulk")
"""The channels in the order in which they are opened, as requests and `/status` name them."""

UPGRADE = "p2pnode-link"
UPGRADE_HEADERS = f"Connection: Upgrade\r\nUpgrade: {UPGRADE}\r\n"

_NETWORK = re.compile(rb"\r\nP2PNode-Network: ([0-9a-f]{64})\r\n")

PAIR_DIGITS = 32
"""Hexadecimal digits of the secret that both channels of a link share."""

LINGER_S = 2.0
"""Seconds that the end of a link waits for its last messages, at most."""

_RETRANSMISSIONS_MAX = 4
"""Unacknowledged TCP retransmissions in a row, 3 s or more, after which a link is dead. TCP itself waits up to two
minutes between them, so a healed network would stay apart. A slow, stopped or pausing peer still acknowledges."""

_TCP_INFO_BYTES, _RETRANSMITS_AND_PROBES = 8, slice(2, 4)
"""The beginning of Linux's struct tcp_info, and tcpi_retransmits and tcpi_probes in it."""


def peer_headers(network: bytes, versions: WireVersions) -> str:
    """The first headers of each request and answer: they tell a peer with another genesis, or without our versions."""
    return f"P2PNode-Network: {network.hex()}\r\n{versions.header}"


def upgraded(network: bytes, versions: WireVersions) -> bytes:
    """The answer to a request that opens a channel. Every other answer is at least as long."""
    return f"HTTP/1.1 101 Switching Protocols\r\n{peer_headers(network, versions)}{UPGRADE_HEADERS}\r\n".encode()


def other_network(head: bytes, network: bytes) -> bytes | None:
    """The network that a request or answer names, if it is another one than ours."""
    found = _NETWORK.search(head)
    return None if found is None or found[1].decode() == network.hex() else bytes.fromhex(found[1].decode())


def other_network_error(theirs: bytes, ours: Genesis) -> LinkError:
    """The error for a peer that is in another network than this node."""
    if ours.is_upgrade and theirs.hex() in (ours.replaced_network, ours.first_network.hex()):
        return LinkError(
            "the peer has not upgraded this run",
            remedy="ask its owner to upgrade p2pnode and to run the node again. If that site has finished the run, "
            "take its export",
            code="link.not-upgraded",
        )
    return LinkError(
        f"the peer is in network {network_name(theirs)}, this node in {network_name(ours.network)}",
        remedy="none if one missed a change, as it follows when it runs; else compare both genesis files with "
        "`p2pnode genesis show`",
        code="link.other-network",
    )


class Delegate(Protocol):
    """Receives the events of all links."""

    def received(self, peer: PeerId, message: WireMessage) -> None: ...

    def admit_vector(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission: ...

    def receiving(self, peer: PeerId, digest: Digest, filled: int) -> None:
        """An admitted vector has so many bytes now. Called at most every 0.1 s for a peer, while they arrive."""

    def vector(self, peer: PeerId, digest: Digest, vector: WireVector) -> None: ...

    def retransmission_needed(self, peer: PeerId, digest: Digest) -> None: ...

    def is_allowed(self, peer: PeerId) -> bool: ...

    def connected(self, peer: PeerId) -> None: ...

    def disconnected(self, peer: PeerId, reason: BaseException | None) -> None: ...

    def in_other_network(self, peer: PeerId, network: bytes) -> None: ...

    def decision_after(self, network: bytes) -> bytes | None: ...

    def last_vouch(self, network: bytes) -> bytes | None: ...


@dataclass(eq=False)
class Link:
    """The two channels to one peer. When one is lost, the link closes the other: see `lost`.

    The peer's rate limits and its interrupted vectors outlive the link. `version` is the wire version that both ends
    agreed on when the control channel was opened. `unlinked` is from the peer's last heartbeat. `relay` carries the
    link, unless it is direct.
    """

    peer: PeerId
    delegate: Delegate
    config: NodeConfig
    limiter: PeerRateLimiter
    partials: PartialTransfers[IncomingVector]
    plain_vectors: bool
    channels: dict[str, Channel] = field(default_factory=dict)
    down: asyncio.Event = field(default_factory=asyncio.Event)
    version: int = 0
    pulse: Pulse = field(default_factory=Pulse)
    unlinked: frozenset[PeerId] = frozenset()
    relay: RelayUrl | None = None
    up_since: float = 0.0
    watch: stalls.StallWatch = field(default_factory=stalls.StallWatch)
    _deadline: asyncio.TimerHandle | None = field(default=None, init=False)

    def attach(self, name: str, transport: asyncio.Transport) -> Channel:
        """Make a connection the channel of this name. The channel reads nothing before `resume`."""
        channel: Channel
        if name == CONTROL:
            channel = ControlChannel(self, self.limiter, self.config.control_backlog_bytes_max)
        else:
            channel = VectorChannel(
                self,
                self.limiter,
                self.config.vector_backlog_bytes_max,
                self.partials,
                self.peer,
                on_beat=self._beat,
                on_progress=self._progress,
            )
        set_socket_options(transport)
        transport.pause_reading()  # the node cannot answer before the link is up
        transport.set_protocol(channel)
        channel.connection_made(transport)
        self.channels[name] = channel
        return channel

    @property
    def up(self) -> bool:
        return len(self.channels) == len(CHANNELS) and not self.down.is_set()

    @property
    def dead(self) -> bool:
        """Whether the peer's system has stopped acknowledging what this node sends."""
        return any(retransmissions(channel.transport) >= _RETRANSMISSIONS_MAX for channel in self.channels.values())

    def tick(self, seconds: float, heartbeat: Heartbeat) -> None:
        """Let time pass: send the heartbeat if it is due, and close the link if the peer has vanished."""
        if self.dead:
            self.lost(LinkError("the peer's system acknowledges nothing"))
        elif self._stalls():
            self.lost(LinkError(f"the link through the relay {self.relay} stalls"))
        else:
            received = self.control.bytes_received + self.vectors.bytes_received
            if self.pulse.tick(seconds, received, reading=self.control.reading) and self.control.drained:
                self.control.send(encode(heartbeat))
            if self.pulse.silent:
                self.lost(LinkError(f"no heartbeat for {SILENCE_S:g} s"))

    def _stalls(self) -> bool:
        """Send a beat over a relayed link, and judge those of the peer."""
        if self.relay is None:
            return False
        now, control, vectors = time.monotonic() - self.up_since, self.control, self.vectors
        vectors.send_beat(round(1000 * now), control.bytes_sent)
        return self.watch.stalled(
            now, (control.bytes_received, control.reading), (vectors.bytes_received, vectors.reading)
        )

    def _beat(self, milliseconds: int, control_bytes: int) -> None:
        self.watch.beat(time.monotonic() - self.up_since, milliseconds / 1000, control_bytes)

    def _progress(self, digest: Digest, filled: int) -> None:
        self.delegate.receiving(self.peer, digest, filled)

    @property
    def control(self) -> ControlChannel:
        return cast(ControlChannel, self.channels[CONTROL])

    @property
    def vectors(self) -> VectorChannel:
        return cast(VectorChannel, self.channels[VECTORS])

    @property
    def traffic(self) -> dict[str, int]:
        """Bytes by channel and direction, as `control_sent`."""
        sent = {f"{name}_sent": channel.bytes_sent for name, channel in self.channels.items()}
        return sent | {f"{name}_received": channel.bytes_received for name, channel in self.channels.items()}

    def leave(self) -> None:
        """Begin an orderly end, and handle nothing more. The link is `down` within `LINGER_S`."""
        self.vectors.halt()
        self.control.finish()
        self.lost(None)

    def close(self) -> None:
        for channel in self.channels.values():
            channel.close()

    # What the channels report: `p2pnode.network.channels.Receiver`.

    def message(self, data: bytes) -> None:
        message = decode(data)
        if isinstance(message, Heartbeat):
            self.unlinked = frozenset(message.unlinked)
        else:
            self.delegate.received(self.peer, message)

    def admit_vector(self, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        return self.delegate.admit_vector(self.peer, slot, digest, nbytes)

    def vector(self, digest: Digest, vector: WireVector) -> None:
        self.delegate.vector(self.peer, digest, vector)

    def retransmission_needed(self, digest: Digest) -> None:
        self.delegate.retransmission_needed(self.peer, digest)

    def lost(self, reason: BaseException | None) -> None:
        """End the link. Without a `reason`, first wait for the end of its messages, for `LINGER_S` at most."""
        has_failed = reason is not None or any(channel.failure is not None for channel in self.channels.values())
        if has_failed or not self.up or self.control.exhausted:
            self._end(reason)
        elif self._deadline is None:
            self._deadline = asyncio.get_running_loop().call_later(LINGER_S, self._end, None)

    def _end(self, reason: BaseException | None) -> None:
        """Close both channels, and report the end of a link that was up, once."""
        if self.down.is_set():
            return
        if self._deadline is not None:
            self._deadline.cancel()
        was_up = self.up
        self.down.set()
        self.close()
        if was_up:
            # A peer must not hide that it broke one channel by closing the other first.
            failures = (self._failure(name) for name, channel in self.channels.items() if channel.failure is not None)
            self.delegate.disconnected(self.peer, next(failures, reason))

    def _failure(self, name: str) -> BaseException | None:
        failure = self.channels[name].failure
        if self.plain_vectors and name == VECTORS and isinstance(failure, WireError):
            return LinkError(f"{failure}; without TLS anyone on the path may have changed it")
        return failure


@dataclass(frozen=True, slots=True)
class LinkCallbacks:
    """What the dialer and the listener ask of the mesh.

    Args:
        new_link: makes a link to a peer, without channels.
        established: takes over a link whose channels are both open.
        identify: the member whose certificate the other end showed, None for a non-member.
        is_allowed: whether a member is not banned.
        log_once: logs a warning unless the same one was logged before.
        no_link: logs and keeps why there is no link to a member: a text, the failure of each way, or a refusal.
        in_other_network: learns of a member that names another network, and that network's hash. The member may have
            missed a change of the network, or know one that this node missed.
        decision_after: the encoded decision that ended a network, if this node knows it.
        last_vouch: the encoded vouch with which this node left a network.
        approved_change: the encoded change that the owner approves, by the first digits of its hash.
        link_to: the link to a member, if it is up.
        connectivity: what this node knows of the links of all members.
    """

    new_link: Callable[[PeerId], Link]
    established: Callable[[Link], None]
    identify: Callable[[asyncio.Transport], PeerId | None]
    is_allowed: Callable[[PeerId], bool]
    log_once: Callable[..., None]
    no_link: Callable[[PeerId, str | Unreachable | HungUp], None]
    in_other_network: Callable[[PeerId, bytes], None]
    decision_after: Callable[[bytes], bytes | None]
    last_vouch: Callable[[bytes], bytes | None]
    approved_change: Callable[[str], bytes | None]
    link_to: Callable[[PeerId], Link | None]
    connectivity: Callable[[], Connectivity]


class ReadExactly(asyncio.BufferedProtocol):
    """Reads `nbytes` bytes into `done`, and leaves those after them to the channel."""

    def __init__(self, nbytes: int) -> None:
        self.done: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._transport: asyncio.Transport | None = None
        self._bytes = bytearray(nbytes)
        self._filled = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        return memoryview(self._bytes)[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self._filled += nbytes
        if self._filled == len(self._bytes) and not self.done.done():
            assert self._transport is not None
            self._transport.pause_reading()
            self.done.set_result(bytes(self._bytes))

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.done.done():
            self.done.set_exception(HungUp())
            self.done.exception()  # nobody awaits an attempt that has lost the race


def retransmissions(transport: asyncio.Transport | None) -> int:
    """TCP retransmissions and probes in a row without an acknowledgement; 0 where the system does not report them."""
    connection = None if transport is None else transport.get_extra_info("socket")
    if connection is None or connection.fileno() < 0 or not hasattr(socket, "TCP_INFO"):
        return 0
    if connection.family == socket.AF_UNIX:  # a relayed stream
        return 0
    info: bytes = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
    return sum(info[_RETRANSMITS_AND_PROBES])
