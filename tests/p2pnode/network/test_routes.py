"""Meshes behind relays: they link, prefer direct links, and leave a relay that dies, stalls or meddles."""

import asyncio
import random
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from p2pnode.arrays.vectors import digest_of
from p2pnode.errors import WireError
from p2pnode.network import mesh
from p2pnode.network.codec import Done
from p2pnode.network.diagnosis.probe import probe_peers
from p2pnode.network.health import stalls
from p2pnode.network.relay.failures import Cause
from p2pnode.protocols.header import Slot
from p2pnode.testbed.testnet.testnet import free_ports
from tests.loopback import found_network, until
from tests.p2pnode.network.test_mesh import Member, linked, on_both_loops, running, vector
from tests.raising import raises
from tests.relays import MeddlingRelay, behind, certificate_file, linger_for_ever, relaying

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(mesh, "_DEAD_LINKS_EVERY_S", 0.05)
    monkeypatch.setattr(mesh, "_SEEK_RELAY_AFTER_S", 0.05)


def members_behind(folder, nodes, *relays, keep=()):
    genesis, homes = found_network(folder, nodes)
    genesis = behind(genesis, homes, *relays, keep=keep)
    return [Member(genesis, home) for home in homes]


def send(sender, receiver, seed):
    sender.mesh.stream(receiver.me, Slot(seed), digest_of(vector(seed)), vector(seed))


@on_both_loops
async def test_members_without_addresses_exchange_messages_vectors_and_requests(tmp_path, monkeypatch):
    linger_for_ever(monkeypatch)
    monkeypatch.setattr("p2pnode.network.channels._PROGRESS_EVERY_S", 0)
    async with relaying() as relay:
        a, b, c = members = members_behind(tmp_path, 3, relay)
        async with running(a, b):
            await linked(a, b)
            a.greet, b.greet = lambda *_: send(a, b, 1), lambda *_: b.mesh.broadcast(Done())
            a.greet()
            b.greet()
            await until(lambda: a.messages and b.vectors, "both")
            assert set(b.vectors) == {(0, digest_of(vector(1)), vector(1).tobytes())}
            assert b.progress[0][:2] == b.vectors[0][:2]
            assert 0 < b.progress[0][2] < vector(1).nbytes
            assert (await a.mesh.ask_for_vouch(b.me), a.mesh.relay(b.me)) == (b"of 1", str(relay.url))
            identity = a.mesh._routes.identity
            there, absent = await asyncio.to_thread(probe_peers, a.home, a.genesis, identity, [1, 2], 10)
            assert (there.member, there.way.relay, absent.failures[0].cause) == (1, relay.url, Cause.ABSENT)
            assert "the peer is not there" in a.mesh.obstacle(c.me)
        assert not any(relay.url.token in str(member.log.events) for member in members)
        await until(lambda: not len(relay._admitted), "the end of all connections")


@on_both_loops
async def test_two_networks_share_a_relay_and_a_stranger_with_its_token_gets_no_handshake(tmp_path):
    async with relaying() as relay:
        first, second = (members_behind(tmp_path / name, 2, relay) for name in "ab")
        async with running(*first, *second):
            await linked(*first)
            await linked(*second)
            stranger, before = second[0].mesh._routes.identity, first[1].handshakes
            (found,) = await asyncio.to_thread(probe_peers, second[0].home, first[0].genesis, stranger, [1], 10)
            assert (found.failures[0].cause, first[1].handshakes) == (Cause.DECLINED, before)


@on_both_loops
async def test_direct_link_replaces_a_relayed_one(tmp_path):
    async with relaying() as relay:
        a, b = members_behind(tmp_path, 2, relay, keep={0})
        start, a.mesh._listener.start = a.mesh._listener.start, lambda: None
        async with running(a, b):
            await linked(a, b)
            assert a.mesh.relay(1) == b.mesh.relay(0) == str(relay.url)
            start()
            await until(lambda: a.mesh.connected and b.mesh.connected and not relay.streams, "the direct link")
            assert a.mesh.relay(1) is b.mesh.relay(0) is None


@pytest.mark.parametrize("secure", [False, True])
@on_both_loops
async def test_one_setting_lets_a_member_relay_at_its_own_port(tmp_path, monkeypatch, secure):
    genesis, homes = found_network(tmp_path, 3)
    setting = "relay = true\n"
    if secure:
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate_file(homes[1].path / "r.pem", ip_address("127.0.0.1"))))
        setting += 'relay_certificate = "r.pem"\n'
    homes[1].config.write_text(homes[1].config.read_text() + setting)
    for closed, port in zip((0, 2), free_ports(2), strict=True):
        config = homes[closed].config
        config.write_text(config.read_text().replace(genesis.members[closed].address, f"127.0.0.1:{port}"))
    a, b, c = members = [Member(genesis, home) for home in homes]
    async with running(a, c, b):
        await linked(*members)
        relay = f"{'wss' if secure else 'ws'}://{genesis.members[1].address}"
        assert (a.mesh.relay(c.me), a.mesh.relay(b.me)) == (relay, None)
        a.greet = lambda *_: send(a, c, 1)  # as a node does: an attempt that crossed may replace the link
        send(a, c, 1)
        await until(lambda: c.vectors, "the vector")


def test_plain_vectors_are_never_relayed(tmp_path, monkeypatch):
    genesis, homes = found_network(tmp_path, 2, vectors="plain")
    monkeypatch.setenv("HTTPS_PROXY", "127.0.0.1:1")
    far = genesis.members[1].model_copy(update={"address": "peer.test:1"})
    member = Member(genesis.model_copy(update={"members": (genesis.members[0], far)}), homes[0])
    assert [str(way) for way in member.mesh._routes.ways(1)] == ["peer.test:1"]
    values = genesis.model_dump()
    values["members"][1]["relays"] = [f"ws://relay.test/{'t' * 24}"]
    with raises("conflict.vectors.relay", match="node1"):
        genesis.checked(values, "test")
    homes[0].config.write_text(homes[0].config.read_text() + "relay = true\n")
    with raises("relay.plain-vectors", match="relay = true"):
        Member(genesis, homes[0])


@pytest.mark.parametrize("watched", [True, False], ids=["watched", "undefended"])
def test_relay_that_passes_heartbeats_but_no_vectors_is_left(tmp_path, monkeypatch, watched):
    monkeypatch.setattr(stalls, "STALL_S", 1.0 if watched else 600)

    async def work():
        async with relaying(MeddlingRelay) as one, relaying(MeddlingRelay) as other:
            a, b = members_behind(tmp_path, 2, one, other)
            async with running(a, b):
                await linked(a, b)
                await asyncio.sleep(1.5 * watched)  # an idle link is no stalled one
                bad, good = (one, other) if a.mesh.relay(1) == str(one.url) else (other, one)
                bad.meddle = lambda data, sink: [(sink, data)] if bad.carried[sink] < 100_000 else []
                a.greet = lambda *_: send(a, b, 1)
                send(a, b, 1)
                a.mesh.broadcast(Done())
                await until(lambda: b.messages, "the message")
                if watched:
                    await until(lambda: b.vectors, "the vector", 30)
                    assert b.mesh.relay(0) == str(good.url)
                    assert str(b.ends[-1][1]) == f"the link through the relay {bad.url} stalls"
                else:
                    await asyncio.sleep(2)
                    assert (b.vectors, b.mesh.relay(0)) == ([], str(bad.url))

    asyncio.run(work())


@pytest.mark.parametrize("how", ["changes", "replays", "swaps", "drops", "cuts"])
def test_relay_that_meddles_forges_nothing_and_gets_nobody_blamed(tmp_path, how):
    draws, meddled = random.Random(0), []

    async def work():
        async with relaying(MeddlingRelay) as relay:

            def meddle(data, sink):
                if len(data) < 10_000 or len(meddled) >= 3 or sink in meddled:
                    return [(sink, data)]
                meddled.append(sink)
                at, another = draws.randrange(len(data) // 2), draws.choice([s for s in relay.carried if s is not sink])
                return {
                    "changes": [(sink, data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])],
                    "replays": [(sink, data), (sink, data)],
                    "swaps": [(another, data)],
                    "drops": [],
                    "cuts": [(sink, data[:at])],
                }[how]

            a, b = members_behind(tmp_path, 2, relay)
            relay.meddle, a.greet = meddle, lambda *_: send(a, b, 1)
            async with running(a, b):
                await until(lambda: len(meddled) == 3 and b.vectors, "the vector")
            assert set(b.vectors) == {(0, digest_of(vector(1)), vector(1).tobytes())}
            assert len(b.ends) >= 3
            assert not any(isinstance(reason, WireError) for _, reason in a.ends + b.ends)

    asyncio.run(work())


def test_node_asks_for_relays_only_when_no_further_links_open(tmp_path, monkeypatch):
    genesis, homes = found_network(tmp_path, 5)
    own, looks, asked = Member(genesis, homes[0]).mesh, [], []

    async def open_a_link(_):
        looks.append(len(asked))
        if len(looks) <= 3:  # The fourth peer stays away.
            peer = len(looks)
            own._links[peer] = SimpleNamespace(peer=peer, up=True, unlinked=frozenset())
        elif len(looks) == 6:
            raise TimeoutError

    monkeypatch.setattr(mesh, "asyncio", SimpleNamespace(sleep=open_a_link))
    monkeypatch.setattr(own, "_ask_for_relay", asked.append)
    monkeypatch.setattr(own, "_spawn", lambda _: None)
    with pytest.raises(TimeoutError):
        asyncio.run(own._seek_relays())
    assert looks == [0, 0, 0, 0, 3, 3]
