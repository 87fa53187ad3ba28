"""Real meshes over loopback, on both event loops: members connect to each other, and non-members to none."""

import asyncio
import functools
import inspect
import itertools
import resource
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import numpy as np
import pytest
import uvloop

from benchmarks.support.flood_client import FloodConnection
from p2pnode.arrays.vectors import digest_of
from p2pnode.config.genesis import Genesis, read_json
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.settings import split_address
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import LinkError, Malformed, WireError
from p2pnode.network import dialer, listener
from p2pnode.network import link as link_module
from p2pnode.network import mesh as mesh_module
from p2pnode.network.codec import Done, Want, encode
from p2pnode.network.decisions import fetch_vouch
from p2pnode.network.link import Link, retransmissions
from p2pnode.network.mesh import Mesh
from p2pnode.network.own_address import ForeignAddress
from p2pnode.network.rate_limits import (
    CONNECTION_BURST,
    CONNECTION_BURST_PER_MEMBER,
    CONNECTIONS_PER_S,
    PeerRateLimiter,
    RateLimits,
)
from p2pnode.network.tls import client_context
from p2pnode.network.versions import WIRE_VERSIONS, WireVersions
from p2pnode.node.membership.relay_move import move_members
from p2pnode.protocols.effects import Certificate, Hello
from p2pnode.protocols.header import Header, PeerId, SignedHeader, Slot
from p2pnode.storage.vector_store import Admission
from p2pnode.system.network_name import network_name
from p2pnode.testbed.testnet import netns
from p2pnode.testbed.testnet.netns import NetnsProvider
from tests.loopback import PATIENCE_S, LogBook, found_network, free_ports, until
from tests.machines import needs_hosts, require_linux

pytestmark = pytest.mark.long


LENGTH = 200_000


@pytest.fixture(autouse=True)
def one_side_dials(monkeypatch):
    """On a busy machine, dials cross and a second link replaces the first. Tests in `test_dialer` cover that."""
    monkeypatch.setattr(dialer, "_HEAD_START", 1e4)


def on_both_loops(test):
    """Run an async test on asyncio's loop and on uvloop."""

    @functools.wraps(test)
    def on_loop(run, **arguments):
        run(test(**arguments))

    run = inspect.Parameter("run", inspect.Parameter.KEYWORD_ONLY)
    arguments = [each.replace(kind=run.kind) for each in inspect.signature(test).parameters.values()]
    on_loop.__signature__ = inspect.Signature([run, *arguments])
    return pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])(on_loop)


class Member:
    """A mesh, and the events of its links. `greet(member, peer)` runs inside `connected`."""

    def __init__(self, genesis, home, greet=lambda member, peer: None):
        self.home, self.genesis = home, genesis
        self.config = NodeConfig.load(home.config)
        self.log = LogBook()
        self.me = PeerId([member.name for member in genesis.members].index(self.config.name))
        self.mesh = Mesh(self.me, home, genesis, self.config, self, self.log)
        self.mesh._last_read = read_json(home.genesis)  # A test may give the mesh other addresses than the home has.
        self.greet = greet
        self.messages, self.vectors, self.links, self.ends, self.early = [], [], [], [], []
        self.banned, self.handshakes, self.retransmissions = set(), 0, []
        self.raw_connections, self.progress = [], []
        self.strays, self.decisions = [], {}
        self._admit, self.mesh._listener._admit = self.mesh._listener._admit, self._count_handshake

    def _count_handshake(self, transport):
        self.handshakes += 1
        return self._admit(transport)

    def received(self, peer, message):
        self.messages.append((peer, message))
        if peer not in self.mesh.connected:
            self.early.append(message)

    def admit_vector(self, peer, slot, digest, nbytes):
        return Admission.TAKE if nbytes == 4 * LENGTH else Admission.REFUSE

    def receiving(self, peer, digest, filled):
        self.progress.append((peer, digest, filled))

    def vector(self, peer, digest, vector):
        self.vectors.append((peer, digest, vector.tobytes()))

    def retransmission_needed(self, peer, digest):
        self.retransmissions.append((peer, digest))

    def is_allowed(self, peer):
        return peer not in self.banned

    def connected(self, peer):
        self.links.append(peer)
        self.greet(self, peer)

    def disconnected(self, peer, reason):
        self.ends.append((peer, reason))

    def in_other_network(self, peer, network):
        self.strays.append(peer)

    def last_vouch(self, network):
        return b"of %d" % self.me

    def decision_after(self, network):
        return self.decisions.get(network)

    def end_handshakes_after(self, seconds):
        """Shorten the listener's wait from now on. A test does so after the handshakes that must not fail."""
        self.mesh._listener._config = self.config.model_copy(update={"handshake_s": seconds})

    @property
    def address(self):
        return split_address(self.config.listen)

    async def dial(self, other, data=b"", address=None, **options):
        """Connect to another member without a mesh, and send it these bytes. `running` closes the connection."""
        context = client_context(self.home, self.genesis)
        reader, writer = await asyncio.open_connection(*(address or other.address), ssl=context, **options)
        other.raw_connections.append(writer)
        writer.write(data)
        return reader, writer


def members_of(folder, nodes, **settings):
    genesis, homes = found_network(folder, nodes, **settings)
    return [Member(genesis, home) for home in homes]


@asynccontextmanager
async def running(*members):
    """The members' meshes, started in this order."""
    try:
        for member in members:
            await member.mesh.start()
        yield
    finally:
        for member in members:
            for writer in member.raw_connections:
                writer.close()
            await asyncio.wait_for(member.mesh.stop(), PATIENCE_S)


async def linked(*members):
    await until(
        lambda: all(len(member.mesh.connected) == len(members) - 1 for member in members), "a link of each pair"
    )


@asynccontextmanager
async def linked_members(folder, nodes, **settings):
    members = members_of(folder, nodes, **settings)
    async with running(*members):
        await linked(*members)
        yield members


def vector(seed):
    return np.random.default_rng(seed).standard_normal(LENGTH).astype(np.float32)


def request(channel="control", pair="00"):
    headers = f"{WIRE_VERSIONS.header}Host: x\r\nConnection: Upgrade\r\nUpgrade: p2pnode-link\r\n\r\n"
    return f"GET /v1/link/{channel}?pair={pair} HTTP/1.1\r\n{headers}".encode()


async def reply(reader, writer):
    """All bytes that the other side sends until it closes."""
    received = b""
    with suppress(ssl.SSLError, ConnectionError):
        while data := await asyncio.wait_for(reader.read(65536), 20):
            received += data
    writer.close()
    with suppress(ssl.SSLError, ConnectionError):
        await writer.wait_closed()
    return received


@pytest.mark.parametrize("vectors", ["tls", "plain"])
@on_both_loops
async def test_messages_and_vectors_travel_both_ways(tmp_path, vectors):
    async with linked_members(tmp_path, 3, vectors=vectors) as members:
        a, b, c = members
        for member in members:
            member.mesh.broadcast(Hello(member.me))
            member.mesh.stream(None, Slot(7, 0, 2), digest_of(vector(member.me)), vector(member.me))
        c.mesh.send(a.me, Want(Slot(1), bytes(32)))
        c.mesh.stream(a.me, Slot(8), digest_of(vector(9)), vector(9))
        await until(lambda: [len(member.vectors) for member in members] == [3, 2, 2] and len(a.messages) == 3, "all")
        a.vectors.remove((c.me, digest_of(vector(9)), vector(9).tobytes()))
        for member in members:
            others = [other.me for other in members if other is not member]
            assert {(peer, Hello(peer)) for peer in others} <= set(member.messages)
            assert sorted(member.vectors) == [
                (peer, digest_of(vector(peer)), vector(peer).tobytes()) for peer in others
            ]
        assert [message for peer, message in a.messages if peer == c.me] == [Hello(c.me), Want(Slot(1), bytes(32))]
        assert min(b.mesh.bytes_sent, b.mesh.bytes_received) > 2 * 4 * LENGTH
        for one, other in itertools.permutations(members, 2):
            sent, received = one.mesh.traffic(other.me), other.mesh.traffic(one.me)
            assert 0 < sent["control_sent"] == received["control_received"]
            assert 4 * LENGTH < sent["bulk_sent"] == received["bulk_received"]


@on_both_loops
async def test_links_open_without_hashing_the_genesis_again(tmp_path, monkeypatch):
    """The hash takes longer the more members there are, and all of them open links at once."""
    members = members_of(tmp_path, 3)
    monkeypatch.delattr(Genesis, "network")
    async with running(*members):
        await linked(*members)


@on_both_loops
async def test_nothing_is_lost_when_both_sides_send_as_soon_as_the_link_is_up(tmp_path):
    """The dialer is up first, and sends while the listener still makes channels of its connections."""
    each = vector(5)

    def greet(member, peer):
        member.mesh.stream(peer, Slot(0), digest_of(each), each)
        for number in range(300):
            member.mesh.send(peer, Hello(number))

    for attempt in range(5):
        genesis, homes = found_network(tmp_path / str(attempt), 2)
        members = [Member(genesis, home, greet) for home in homes]
        async with running(*members):
            await until(lambda members=members: all(len(m.messages) >= 300 and m.vectors for m in members), "greetings")
            for member in members:
                assert [message.since for _, message in member.messages] == list(range(300))
                assert [digest for _, digest, _ in member.vectors] == [digest_of(each)]
                assert (member.ends, member.early) == ([], [])


@pytest.mark.parametrize("channel", ["control", "vectors"])
@on_both_loops
async def test_malformed_bytes_close_the_link_and_blame_their_sender(tmp_path, channel):
    async with linked_members(tmp_path, 2) as (a, b):
        for attacker, victim in ((a, b), (b, a)):
            links, ends = len(victim.links), len(victim.ends)
            getattr(attacker.mesh._links[victim.me], channel).transport.write(b"\xff" * 64)
            await until(lambda v=victim, n=links: len(v.links) > n, "a second link")
            peer, reason = victim.ends[ends]  # if both dial, the next link may have ended, too
            assert peer == attacker.me
            assert isinstance(reason, WireError)
            await linked(a, b)
        a.mesh.broadcast(Done())
        b.mesh.broadcast(Done())
        await until(lambda: a.messages and b.messages, "messages over the new link")


@on_both_loops
async def test_restarted_member_is_linked_again_whether_it_dials_or_listens(tmp_path):
    genesis, homes = found_network(tmp_path, 2)
    for stays, leaves in ((0, 1), (1, 0)):
        one = Member(genesis, homes[stays])
        async with running(one):
            for _ in range(3):
                other = Member(genesis, homes[leaves])
                async with running(other):
                    await linked(one, other)
                    other.mesh.broadcast(Done())
                    await until(lambda one=one: one.messages, "a message")
                    one.messages.clear()
                await until(lambda one=one: not one.mesh.connected, "the end of the link")
        assert one.links == [peer for peer, _ in one.ends] == [leaves] * 3


@on_both_loops
async def test_closed_link_is_reported_once_and_reopened(tmp_path):
    async with linked_members(tmp_path, 2) as (a, b):
        a.mesh.broadcast(Hello(0))
        before = a.mesh.traffic(b.me)
        reason = LinkError("closed by the test")
        a.mesh.close(b.me, reason)
        a.mesh.close(b.me, reason)
        assert a.ends == [(b.me, reason)]
        a.mesh.broadcast(Hello(1))  # no peer is connected, which is no error
        await until(lambda: len(b.links) == 2, "the link again")
        await linked(a, b)
        assert len(b.ends) == 1
        assert 0 < before["control_sent"] <= a.mesh.traffic(b.me)["control_sent"], "traffic includes the old link"


@pytest.mark.parametrize(("channel", "finder"), [("control", 0), ("bulk", 1)])
@on_both_loops
async def test_dead_link_is_closed_by_either_side_and_reopened(tmp_path, monkeypatch, channel, finder):
    monkeypatch.setattr(mesh_module, "_DEAD_LINKS_EVERY_S", 0.05)
    async with linked_members(tmp_path, 2) as members:
        [link] = members[finder].mesh._links.values()
        dead = link.channels[channel].transport
        monkeypatch.setattr(link_module, "retransmissions", lambda transport: 4 if transport is dead else 3)
        await until(lambda: all(len(member.links) == 2 for member in members), "another link")
        await linked(*members)
        [(_, reason)] = members[finder].ends
        assert isinstance(reason, LinkError)
        assert str(reason) == "the peer's system acknowledges nothing"


@on_both_loops
async def test_retransmissions_can_be_read_of_open_and_closed_channels(tmp_path):
    async with linked_members(tmp_path, 2) as members:
        links = [link for member in members for link in member.mesh._links.values()]
        channels = [channel for link in links for channel in link.channels.values()]
        assert [channel.transport.get_extra_info("socket").fileno() > 0 for channel in channels] == [True] * 4
        assert [retransmissions(channel.transport) for channel in channels] == [0] * 4
    assert [retransmissions(channel.transport) for channel in channels] == [0] * 4
    assert retransmissions(None) == 0


def sockets_in(namespace, make):
    """Sockets that `make` opens in a network namespace. Only its thread enters the namespace."""

    def work():
        netns.enter(namespace)
        return make()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(work).result()


@needs_hosts
def test_retransmissions_tell_a_cut_link_from_a_slow_reader():
    def retransmitted(connection):
        return retransmissions(SimpleNamespace(get_extra_info=lambda _: connection))

    with NetnsProvider(2) as hosts, ExitStack() as opened:
        address = hosts.address(1), 7000
        opened.enter_context(sockets_in(hosts.namespace(1), lambda: socket.create_server(address)))
        full, idle = (
            opened.enter_context(sockets_in(hosts.namespace(0), lambda: socket.create_connection(address, PATIENCE_S)))
            for _ in range(2)
        )
        full.settimeout(1.5)  # long enough for several window probes, which the peer's system answers
        with suppress(TimeoutError):
            full.sendall(bytes(2**24))
        assert retransmitted(full) < link_module._RETRANSMISSIONS_MAX
        hosts.partition([0], [1])
        idle.send(b"x")
        asyncio.run(until(lambda: retransmitted(idle) >= link_module._RETRANSMISSIONS_MAX, "retransmissions"))


@on_both_loops
async def test_paused_peer_is_not_read_until_resumed(tmp_path):
    async with linked_members(tmp_path, 2) as (a, b):
        a.mesh.pause(b.me, True)
        for number in range(3):
            b.mesh.broadcast(Hello(number))
        b.mesh.stream(None, Slot(0), digest_of(vector(0)), vector(0))
        await until(lambda: a.vectors, "the vector, which has a channel of its own")
        assert a.messages == []
        a.mesh.pause(b.me, False)
        await until(lambda: len(a.messages) == 3, "the messages")


# Non-members.


async def no_certificate(address, folder):
    return await request_over_tls(address, without_checks())


async def own_certificate(address, folder):
    context = without_checks()
    key, certificate = folder / "stranger.pem", folder / "stranger.crt"
    if not key.exists():
        identity = NodeKey.generate()
        identity.save(key)
        certificate.write_text(identity.certificate("node0"))
    context.load_cert_chain(certificate, key)
    return await request_over_tls(address, context)


async def member_of_another_network(address, folder):
    if not (folder / "other").exists():
        found_network(folder / "other", 2)
    context = without_checks()
    context.load_cert_chain(folder / "other" / "node0" / "cert.pem", folder / "other" / "node0" / "key.pem")
    return await request_over_tls(address, context)


async def plain_http(address, folder):
    return await send_plain(address, request())


async def silence(address, folder):
    return await send_plain(address, b"")


def without_checks():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


async def request_over_tls(address, context):
    with suppress(ssl.SSLError, ConnectionError):
        reader, writer = await asyncio.open_connection(*address, ssl=context)
        writer.write(request())
        return await reply(reader, writer)
    return b""


async def send_plain(address, data):
    reader, writer = await asyncio.open_connection(*address)
    writer.write(data)
    return await reply(reader, writer)


@pytest.mark.parametrize("stranger", [no_certificate, own_certificate, member_of_another_network, plain_http, silence])
@on_both_loops
async def test_non_members_receive_nothing_and_are_logged_once_while_members_are_served(tmp_path, stranger):
    a, b, c = members_of(tmp_path / "net", 3)
    async with running(a, c):
        await until(lambda: c.mesh.connected, "the first link")
        c.end_handshakes_after(0.5)
        for received in await asyncio.gather(*(stranger(c.address, tmp_path) for _ in range(20))):
            assert len(received) <= 7, "at most a TLS alert"
            assert b"HTTP" not in received
        assert len(c.log.of("handshake failed")) == 1
        assert (c.links, c.ends) == ([a.me], [])
        async with running(b):
            await linked(a, b, c)
            b.mesh.broadcast(Hello(3))
            await until(lambda: (b.me, Hello(3)) in c.messages and (b.me, Hello(3)) in a.messages, "the broadcast")


@on_both_loops
async def test_silent_connections_do_not_keep_members_out(tmp_path):
    """They occupy every handshake, until their time is over."""
    a, b = members_of(tmp_path, 2, handshake_s=1.0)
    async with running(b):
        idle = [await asyncio.open_connection(*b.address) for _ in range(80)]
        async with running(a):
            await linked(a, b)
        for _, writer in idle:
            writer.close()


@on_both_loops
async def test_flooding_address_costs_few_handshakes_and_blocks_no_other_address(tmp_path):
    require_linux()
    a, b, c = members_of(tmp_path, 3)
    c.banned.add(a.me)

    async def connect(member, source):
        with suppress(OSError):
            reader, writer = await member.dial(c, request(), local_addr=(source, 0))
            return await reply(reader, writer) if source == "127.0.0.1" else await reader.readline()
        return b""

    async with running(c):
        began = time.monotonic()
        assert set(await asyncio.gather(*(connect(a, "127.0.0.1") for _ in range(300)))) == {b""}
        burst = CONNECTION_BURST + 3 * CONNECTION_BURST_PER_MEMBER
        assert burst <= c.handshakes <= burst + CONNECTIONS_PER_S * (time.monotonic() - began)
        assert len(c.log.of("too many connections")) == 1
        assert b" 101 " in await connect(b, "127.0.0.2")


@on_both_loops
async def test_other_members_can_open_each_channel_once(tmp_path):
    a, b, c = members_of(tmp_path, 3)
    async with running(b):
        for caller, sent, status in (
            (c, request(), b" 101 "),
            (b, request(), b" 403 "),
            (a, request("other"), b" 426 "),
            (a, request().replace(b"p2pnode", b"other"), b" 426 "),
            (a, request(), b" 101 "),
            (a, request(), b" 409 "),
        ):
            reader, _ = await caller.dial(b, sent)
            assert status in await reader.readline()
        assert (b.links, b.mesh.connected) == ([], ())


@on_both_loops
async def test_member_is_not_read_before_its_link_is_up(tmp_path):
    """The node could not answer yet."""
    a, b = members_of(tmp_path, 2)
    async with running(b):
        message = encode(Hello(3))
        for channel, sent in (("control", len(message).to_bytes(4, "big") + message), ("bulk", b"")):
            reader, writer = await a.dial(b, request(channel))
            assert b" 101 " in await reader.readuntil(b"\r\n\r\n")
            writer.write(sent)
        await until(lambda: b.messages == [(a.me, Hello(3))], "the message")
        assert b.early == []


@on_both_loops
async def test_member_at_the_address_of_another_is_not_taken_for_it(tmp_path):
    genesis, homes = found_network(tmp_path, 3)
    addresses = [genesis.members[i].address for i in (0, 2, 1)]
    swapped = [
        member.model_copy(update={"address": address})
        for member, address in zip(genesis.members, addresses, strict=True)
    ]
    a = Member(genesis.model_copy(update={"members": tuple(swapped)}), homes[0])
    async with running(a, Member(genesis, homes[1]), Member(genesis, homes[2])):
        await until(lambda: len(a.log.of("no link yet")) >= 2, "two failures")
        assert a.mesh.connected == ()
        reasons = [details["reason"] for details in a.log.of("no link yet")]
        assert any("is node2; correct the address in the genesis" in reason for reason in reasons)


@on_both_loops
async def test_member_with_another_genesis_gets_no_link_and_both_sides_say_why(tmp_path):
    genesis, homes = found_network(tmp_path, 3)
    changed = genesis.model_copy(update={"seed": genesis.seed + 1})
    a, b, c = Member(genesis, homes[0]), Member(changed, homes[1]), Member(genesis, homes[2])
    async with running(a, b, c):
        await until(lambda: a.mesh.connected and all(each.log.of("no link yet") for each in (a, b, c)), "the reasons")
        assert [each.mesh.connected for each in (a, b, c)] == [(2,), (), (0,)]
        for each, ours, theirs in ((a, genesis, changed), (b, changed, genesis), (c, genesis, changed)):
            reasons = [details["reason"] for details in each.log.of("no link yet")]
            differs = f"in network {network_name(theirs.network)}, this node in {network_name(ours.network)}. "
            assert any(differs in reason for reason in reasons)
        assert (set(a.strays), set(b.strays), set(c.strays)) == ({1}, {0, 2}, {1})
        a.decisions[changed.network] = b"how it went on"
        assert await b.mesh.ask_for_decision(a.me) == b"how it went on"
        assert await b.mesh.ask_for_decision(c.me) is None
        assert await b.mesh.ask_for_vouch(c.me) == b"of 2"
        at_c, of_a = b.mesh._routes.to(c.me), genesis.certificates_der[a.me]
        assert await fetch_vouch(at_c, of_a, b.mesh._dialer._tls, changed.network) is None


@on_both_loops
async def test_member_cannot_hold_more_connections_than_two_links_need(tmp_path):
    """A Byzantine member would otherwise use up the file descriptors."""
    a, b = members_of(tmp_path, 2)
    async with running(b):
        ends = [asyncio.create_task(reply(*await a.dial(b))) for _ in range(20)]
        await until(lambda: sum(end.done() and end.exception() is None for end in ends) == 16, "the end of the oldest")
        async with running(a):
            await linked(a, b)
        for end in ends:
            end.cancel()
        await asyncio.gather(*ends, return_exceptions=True)


@on_both_loops
async def test_listener_survives_a_lack_of_file_descriptors(tmp_path):
    a, b = members_of(tmp_path, 2)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    async with running(b):
        await asyncio.sleep(0)
        with socket.socket() as client:
            client.setblocking(False)
            resource.setrlimit(resource.RLIMIT_NOFILE, (client.fileno() + 1, hard))
            try:
                await asyncio.get_running_loop().sock_connect(client, b.address)
                await until(lambda: b.log.of("cannot accept"), "the failure to accept")
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        async with running(a):
            await linked(a, b)


@on_both_loops
async def test_replayed_handshake_opens_nothing(tmp_path):
    """Both sides draw fresh randomness for each handshake, and no session is resumed."""
    a, b = members_of(tmp_path, 2)
    recorded = bytearray()

    async def record(reader, writer):
        inner, outer = await asyncio.open_connection(*b.address)
        with closing(outer), closing(writer):
            await asyncio.gather(pump(reader, outer, recorded), pump(inner, writer, bytearray()))

    async def pump(source, sink, kept):
        with suppress(OSError):
            while data := await source.read(65536):
                kept += data
                sink.write(data)

    async with running(b):
        tap = await asyncio.start_server(record, "127.0.0.1", 0)
        reader, writer = await a.dial(b, request(), tap.sockets[0].getsockname())
        assert b" 101 " in await reader.readuntil(b"\r\n\r\n")
        writer.transport.abort()
        assert len(recorded) > 500
        assert b.handshakes == 1
        for _ in range(3):
            assert b"HTTP" not in await send_plain(b.address, bytes(recorded))
        assert b.handshakes == 1, "no replay completes a handshake"
        assert len(b.log.of("handshake failed")) == 1
        tap.close()
        async with running(a):
            await linked(a, b)


# Slow and banned members.


@on_both_loops
async def test_peer_that_does_not_read_is_disconnected_at_the_backlog_limit_while_others_are_served(tmp_path):
    a, b, c = members_of(tmp_path, 3, control_backlog_bytes_max=2**20)
    c.mesh._limiters[b.me] = PeerRateLimiter(RateLimits(1e9, 1e9, 1e9))  # the usual limits would take half a minute
    async with running(b, c):
        slow = FloodConnection(a.home, a.genesis, victim=1)
        assert await slow.open()
        for _, writer in slow.channels.values():
            writer.transport.pause_reading()
        await until(lambda: b.mesh.connected == (a.me, c.me), "both links")
        signed = SignedHeader(Header(bytes(32), b.me, Slot(0), 1, 1, bytes(32)), bytes(64))
        message = Certificate(signed, tuple((member, bytes(64)) for member in range(1000)))
        unsent = b.mesh._links[a.me].control.transport.get_write_buffer_size
        sent = 0
        while a.me in b.mesh.connected:
            assert unsent() <= 2**20
            b.mesh.broadcast(message)
            sent += 1
            await until(lambda sent=sent: len(c.messages) == sent, "the message at the peer that reads")
            assert sent < 1000
        peer, reason = b.ends[-1]
        assert (peer, type(reason)) == (a.me, LinkError)
        b.mesh.broadcast(Hello(1))
        await until(lambda: c.messages[-1] == (b.me, Hello(1)), "one more message")
        slow.leave()


@on_both_loops
async def test_banned_member_is_disconnected_before_its_request_is_read(tmp_path):
    a, b = members_of(tmp_path, 2)
    async with running(b):
        for banned, status in ((set(), b" 426 "), ({a.me}, b"")):
            b.banned = banned
            received = b""
            with suppress(ssl.SSLError, ConnectionError):
                received = await reply(*await a.dial(b, b"no request at all\r\n\r\n"))
            assert status in received
            assert bool(received) != bool(banned)
        assert len(b.log.of("connection refused")) == 1


@on_both_loops
async def test_banned_member_loses_all_connections_and_gets_no_link_until_it_is_allowed(tmp_path, monkeypatch):
    monkeypatch.undo()  # both sides dial
    members = members_of(tmp_path, 2)
    a, b = members
    async with running(*members):
        await linked(a, b)
        end = asyncio.create_task(reply(*await a.dial(b)))
        await until(lambda: len(b.mesh._listener._connections[a.me]) == 3, "the end of the handshake at the listener")
        for judge, banned in ((b, a), (a, b)):  # first the listener bans, then the dialer
            links, ends, calls = len(judge.links), len(banned.ends), judge.handshakes
            judge.banned.add(banned.me)
            judge.mesh.disconnect_banned(banned.me, LinkError("banned"))
            judge.mesh._dialer._dial = dial = AsyncMock(wraps=judge.mesh._dialer._dial)  # earlier attempts may go on
            await until(lambda m=banned, n=ends: len(m.ends) > n, "the end of the link")
            await asyncio.wait_for(asyncio.shield(end), PATIENCE_S)
            await until(lambda j=judge, n=calls: j.handshakes >= n + 3, "attempts to open it again")
            assert len(judge.links) == links
            assert not dial.called, "a node does not dial a banned member"
            judge.banned.clear()
            await until(lambda j=judge, n=links: len(j.links) > n, "the link again")
            await linked(a, b)


@on_both_loops
async def test_connection_that_sends_more_than_a_request_is_closed_without_an_answer(tmp_path):
    a, b = members_of(tmp_path, 2)
    async with running(b):
        for sent in (request() + b"x", request() * 2, b"GET / HTTP/1.1\r\nX: " + b"x" * listener._REQUEST_BYTES_MAX):
            assert await reply(*await a.dial(b, sent)) == b""
        async with running(a):
            await linked(a, b)


@on_both_loops
async def test_member_banned_during_the_handshake_gets_no_link(tmp_path, monkeypatch):
    a, b = members_of(tmp_path, 2)
    attach = Link.attach

    def ban(link, name, transport):
        if link.delegate is a and name == "control" and not a.log.of("no link yet"):
            a.banned.add(b.me)
        return attach(link, name, transport)

    monkeypatch.setattr(Link, "attach", ban)
    async with running(a, b):
        await until(lambda: a.log.of("no link yet"), "the end of the attempt")
        assert "banned during the handshake" in a.log.of("no link yet")[-1]["reason"]
        assert a.links == []
        a.banned.clear()
        await linked(a, b)


def test_broken_channel_is_the_reported_reason_though_the_other_closes_first():
    ends, broken = [], Malformed("no vector")
    delegate = SimpleNamespace(disconnected=lambda *end: ends.append(end))
    channels = {
        name: SimpleNamespace(failure=failure, close=lambda: None)
        for name, failure in (("control", None), ("bulk", broken))
    }
    link = Link(PeerId(1), delegate, None, None, None, False, channels)
    link.lost(None)
    link.lost(broken)
    assert ends == [(1, broken)]


# Wire versions.


def versioned_members(folder, *versions, **settings):
    """A network whose members have these wire versions."""
    genesis, homes = found_network(folder, len(versions), **settings)
    for home, (oldest, newest) in zip(homes, versions, strict=True):
        with patch.object(mesh_module, "WIRE_VERSIONS", WireVersions(oldest, newest)):
            yield Member(genesis, home)


@pytest.mark.parametrize("vectors", ["tls", "plain"])
def test_link_uses_the_highest_common_wire_version(tmp_path, vectors):
    async def work():
        members = a, b, c = list(versioned_members(tmp_path, (1, 2), (1, 1), (2, 3), vectors=vectors))
        async with running(*members):
            await until(lambda: a.mesh.connected == (1, 2) and b.mesh.connected and c.mesh.connected, "links")
            assert [a.mesh.wire_version(peer) for peer in (1, 2)] == [1, 2]
            assert [b.mesh.wire_version(0), c.mesh.wire_version(0), c.mesh.wire_version(1)] == [1, 2, None]

    asyncio.run(work())


def test_members_without_a_common_wire_version_get_no_link_and_both_sides_say_why(tmp_path):
    async def work():
        members = old, new = list(versioned_members(tmp_path, (1, 2), (3, 4)))
        async with running(*members):
            await until(lambda: old.mesh.obstacle(new.me) and new.mesh.obstacle(old.me), "the refusal")
            for each, other, theirs, ours, older in (
                (old, new, "3 to 4", "1 to 2", "this node"),
                (new, old, "1 to 2", "3 to 4", "the peer"),
            ):
                have = f"the peer has wire version {theirs}, this node {ours}, none in common"
                text = f"{have}. Remedy: upgrade p2pnode on {older}"
                assert each.mesh.obstacle(other.me) == text
                assert each.log.of("no link yet") == [{"peer": other.config.name, "reason": text}]
            reader, _ = await old.dial(
                new, request().replace(WIRE_VERSIONS.header.encode(), WireVersions(1, 2).header.encode())
            )
            assert b" 426 " in await reader.readline()
            assert old.strays == new.strays == []

    asyncio.run(work())


# Vectors without TLS.


@asynccontextmanager
async def relayed(genesis, passed, change=lambda data: data):
    """The genesis with a relay at the last member's address, which records each stream and may change it."""
    writers = []

    async def relay(reader, writer):
        onward, back = await asyncio.open_connection(*split_address(genesis.members[-1].address))
        writers.extend((writer, back))
        await asyncio.gather(pump(reader, back, change), pump(onward, writer), return_exceptions=True)

    async def pump(reader, writer, change=lambda data: data):
        passed.append(stream := bytearray())
        while data := await reader.read(65536):
            stream.extend(data)
            writer.write(change(data))
        writer.close()

    server = await asyncio.start_server(relay, "127.0.0.1", 0)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    last = genesis.members[-1].model_copy(update={"address": address})
    try:
        yield genesis.model_copy(update={"members": (*genesis.members[:-1], last)})
    finally:
        server.close()
        for writer in writers:
            writer.close()


@on_both_loops
async def test_only_vectors_travel_without_tls(tmp_path):
    genesis, homes = found_network(tmp_path, 2, vectors="plain")
    passed = []
    async with relayed(genesis, passed) as through:
        a, b = Member(through, homes[0]), Member(genesis, homes[1])
        async with running(a, b):
            await linked(a, b)
            a.mesh.broadcast(Want(Slot(3), b"w" * 32))
            a.mesh.stream(None, Slot(0), digest_of(vector(0)), vector(0))
            await until(lambda: b.vectors and b.messages, "the vector and the message")
    assert vector(0).tobytes() in b"".join(passed)
    assert b"w" * 32 not in b"".join(passed)


@on_both_loops
async def test_vector_changed_on_a_path_without_tls_closes_the_link_and_blames_no_peer(tmp_path):
    genesis, homes = found_network(tmp_path, 2, vectors="plain")
    middle = vector(0).tobytes()[5000:5016]
    async with relayed(genesis, [], lambda data: data.replace(middle, bytes(16))) as through:
        a, b = Member(through, homes[0]), Member(genesis, homes[1])
        async with running(a, b):
            await linked(a, b)
            a.mesh.stream(None, Slot(0), digest_of(vector(0)), vector(0))
            await until(lambda: b.ends, "the end of the link")
            [(_, reason)] = b.ends
            assert isinstance(reason, LinkError)
            assert "digest" in str(reason)
            assert b.vectors == []
            await linked(a, b)


@pytest.mark.parametrize("sent", [b"0" * 32, b"\xff" * 32, b"GET /v1/link/bulk HTTP/1.1\r\nHost: x\r\n\r\n", b""])
@on_both_loops
async def test_connection_without_tls_and_without_the_secret_of_a_link_opens_nothing(tmp_path, sent):
    a, b = members_of(tmp_path, 2, vectors="plain")
    async with running(b):
        half_open = FloodConnection(a.home, a.genesis, victim=1)
        assert await half_open.open("control")
        b.end_handshakes_after(0.5)
        assert await send_plain(b.address, sent) == b""
        assert b.links == []
        assert b.mesh._listener._half_open
        half_open.leave()
        async with running(a):
            await linked(a, b)


@on_both_loops
async def test_secret_of_a_link_opens_one_vector_channel_once(tmp_path):
    a, b = members_of(tmp_path, 2, vectors="plain")

    async def opened(secret):
        reader, writer = await asyncio.open_connection(*b.address)
        writer.write(secret)
        b.raw_connections.append(writer)
        with suppress(ConnectionResetError):
            return await asyncio.wait_for(reader.read(len(b"HTTP/1.1 101 ")), PATIENCE_S)
        return b""

    async with running(b):
        for pair in ("6" * 32, "7" * 32):
            reader, _ = await a.dial(b, request(pair=pair))
            assert b" 101 " in await reader.readuntil(b"\r\n\r\n")
        assert await opened(b"6" * 32) == b"", "a newer link replaced it"
        b.banned.add(a.me)
        assert await opened(b"7" * 32) == b""
        b.banned.clear()
        assert b" 101 " in await opened(b"7" * 32)
        await until(lambda: b.links == [a.me], "the link")
        assert await opened(b"7" * 32) == b""


# Start and stop.


def open_sockets():
    require_linux()
    names = []
    for fd in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # the descriptor of the listing itself
            names.append(str(fd.readlink()))
    return {name for name in names if name.startswith("socket:")}


@on_both_loops
async def test_stop_leaves_no_task_and_no_socket(tmp_path, monkeypatch):
    """No timer ends anything while the test waits, so only the stop can."""
    monkeypatch.setattr(link_module, "LINGER_S", 10 * PATIENCE_S)
    members = members_of(tmp_path, 4, handshake_s=10 * PATIENCE_S)
    absent = members.pop()
    before = open_sockets()
    async with running(*members):
        await until(lambda: all(len(member.mesh.connected) == 2 for member in members), "links")
        _, in_handshake = await asyncio.open_connection(*members[0].address)
        await members[0].dial(members[2])
        members[0].mesh.stream(None, Slot(0), digest_of(vector(0)), vector(0))  # interrupted by the stop
        assert absent.me not in members[0].mesh.connected
    in_handshake.close()
    await until(lambda: asyncio.all_tasks() == {asyncio.current_task()}, "no task but this one")
    # The garbage collector may meanwhile have closed sockets that earlier tests left behind.
    await until(lambda: open_sockets() <= before, "no socket of the meshes")
    for member in members:
        with socket.create_server(member.address):
            pass


@on_both_loops
async def test_address_in_use_is_reported_with_a_remedy(tmp_path):
    a, _ = members_of(tmp_path, 2)
    message = r"cannot listen on .*; free it, or change `listen`"
    with socket.create_server(a.address), pytest.raises(LinkError, match=message):
        await a.mesh.start()
    await a.mesh.stop()


@on_both_loops
async def test_banned_member_is_told_of_the_ban_until_it_has_a_link_again(tmp_path):
    genesis, homes = found_network(tmp_path, 2)
    b, a = (Member(genesis, home) for home in homes)
    async with running(b, a):
        await until(lambda: a.mesh.connected and b.mesh.connected, "the link")
        a.banned.add(b.me)
        a.mesh.disconnect_banned(b.me, LinkError("banned"))
        await until(lambda: b.mesh.peer_state(a.me).refuses, "the refusals", 20)
        *earlier, last = (one["reason"] for one in b.log.of("no link yet"))
        assert "so it has banned this node" in last
        assert "the peer closed the connection" in earlier  # One such close may be that of a stopping peer.
        assert "genesis" not in last
        a.banned.clear()
        await until(lambda: b.mesh.connected, "the new link")
        state = b.mesh.peer_state(a.me)
        assert (state.refuses, state.has_refused) == (False, True)


@on_both_loops
async def test_peer_that_does_not_listen_is_a_warning_only_after_the_start(tmp_path):
    genesis, homes = found_network(tmp_path, 2)
    a, warnings = Member(genesis, homes[0]), []
    a.log.warning = lambda event, **_: warnings.append(event)
    a.mesh._starts_until = float("inf")
    async with running(a):
        await until(lambda: a.log.of("no link yet"), "the note")
        assert not warnings
        a.mesh._starts_until = 0.0
        await until(lambda: warnings == ["no link yet"], "the warning")


@on_both_loops
async def test_running_node_warns_of_its_lost_address_and_dials_a_corrected_one(tmp_path, monkeypatch):
    monkeypatch.setattr(mesh_module, "_ADDRESSES_EVERY_S", 0.01)
    lacked = {"node0": "172.17.0.2", "node1": "192.0.2.21"}  # The first one is behind a forwarded port.
    monkeypatch.setattr(
        mesh_module, "foreign_address_in", lambda _, name: ForeignAddress("192.0.2.1:7000", ip_address(lacked[name]))
    )
    genesis, homes = found_network(tmp_path, 2)
    move_members(homes[0], genesis, {"node1": f"127.0.0.1:{free_ports(1)[0]}"})
    first, moved = (Member(Genesis.load(home.genesis), home) for home in homes)
    async with running(moved, first):
        await until(lambda: first.mesh.obstacle(1) and moved.log.of("wrong address"))
        move_members(homes[0], first.genesis, {"node1": genesis.members[1].address})
        await linked(first, moved)
    (warning,) = moved.log.of("wrong address")
    assert f"`p2pnode members address {homes[1].path} node1=192.0.2.21:7000`" in warning["reason"]
    assert not first.log.of("wrong address")
