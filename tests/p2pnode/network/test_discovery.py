"""Members that moved are found by multicast DNS. All announcements stay on loopback."""

import asyncio
import sys
from types import SimpleNamespace

import pytest
import uvloop

from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import LinkError
from p2pnode.network.discovery import ADDRESSES_MAX, LOOKUPS_MAX, SERVICE, Discovery, fingerprint
from p2pnode.testbed.testnet.testnet import free_ports
from tests.loopback import LogBook, found_network, until
from tests.raising import raises
from tests.running_nodes import make, run_all


@pytest.fixture
def genesis(tmp_path):
    return found_network(tmp_path, 2, 0)[0]


def discovery_of(genesis, me=0, listen="127.0.0.1:1", discovery="mdns"):
    return Discovery(me, genesis, NodeConfig(name=f"node{me}", listen=listen, discovery=discovery), LogBook())


async def attempts(discovery, peer=1):
    tried = []

    async def dial(address):
        tried.append(address)
        raise LinkError(address)

    with pytest.raises(LinkError) as failed:
        await discovery.reach(peer, dial)
    assert str(failed.value) == tried[0]
    return tried


@pytest.mark.long
def test_announced_address_is_tried_after_that_of_the_genesis(genesis):
    async def work():
        both = discovery_of(genesis), discovery_of(genesis, 1, "127.0.0.1:2")
        try:
            for one in both:
                await one.start()
            await until(lambda: both[0]._announced[1] and both[1]._announced[0], "the announcements")
            return await attempts(both[0]), await attempts(both[1], 0)
        finally:
            await asyncio.gather(*(one.stop() for one in both))

    first, second = (member.address for member in genesis.members)
    assert uvloop.run(work()) == ([second, "127.0.0.1:2"], [first, "127.0.0.1:1"])


@pytest.mark.long
def test_members_that_both_moved_find_each_other_and_learn(tmp_path):
    genesis, homes = found_network(tmp_path, 2, steps=2, discovery="mdns")
    moved = [f"127.0.0.1:{port}" for port in free_ports(2)]
    for home, member, address in zip(homes, genesis.members, moved, strict=True):
        home.config.write_text(home.config.read_text().replace(member.address, address))

    async def work():
        nodes = [make(home) for home in homes]
        return await run_all(*nodes), [line for node in nodes for line in node._log.of("found elsewhere")]

    results, found = uvloop.run(work())
    assert [result.steps for result in results] == [2, 2]
    assert found
    assert all(line["address"] == moved[int(line["peer"][-1])] for line in found)


def test_false_announcements_cost_a_bounded_number_of_attempts(genesis):
    discovery, peer = discovery_of(genesis), genesis.members[1]
    for port in (*range(1, 100), 98):
        discovery.hear(fingerprint(peer.public_key), f"127.0.0.1:{port}")
    discovery.hear("no member's", "127.0.0.1:200")
    discovery.hear(fingerprint(peer.public_key), peer.address)
    tried = asyncio.run(attempts(discovery))
    assert tried == [peer.address, *(f"127.0.0.1:{port}" for port in (98, 99, 97, 96))]
    assert len(tried) == 1 + ADDRESSES_MAX


def test_flood_of_announcements_is_resolved_a_few_at_a_time(genesis, monkeypatch):
    monkeypatch.setattr(Discovery, "_resolve", lambda *_: asyncio.Event().wait())

    async def work():
        discovery = discovery_of(genesis)
        for number in range(1000):
            discovery._changed(None, SERVICE, f"{number}.{SERVICE}", SimpleNamespace(name="Added"))
        return len(discovery._lookups)

    assert asyncio.run(work()) == LOOKUPS_MAX


def test_library_is_needed_only_with_the_setting(genesis, monkeypatch):
    monkeypatch.setitem(sys.modules, "zeroconf", None)
    with raises("discovery.library-missing", match=r"\[discovery\]"):
        discovery_of(genesis)
    asyncio.run(discovery_of(genesis, discovery="none").start())
