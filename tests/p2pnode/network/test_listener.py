"""Networks over IPv6, and over names of both families."""

import asyncio
import json
import socket

import pytest

from p2pnode.config.site.home import Home
from p2pnode.monitoring.client import query_node
from p2pnode.network.listener import listen
from p2pnode.node.membership.network_creation import MemberSpec, create_network
from p2pnode.node.runtime.build import build_node
from p2pnode.testbed.testnet.provider import free_ports
from tests.loopback import SETTINGS, LogBook, until

pytestmark = [pytest.mark.long, pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")]


def test_three_nodes_learn_over_ipv6(tmp_path):
    values = {"f": 0, "training": {"steps": 3, "local_batch": 16, "momentum": 0.9, "lr": 0.05}}
    hosts = ("[::1]", "[::1]", "localhost")
    members = [
        MemberSpec(f"node{port}", f"{host}:{port}", SETTINGS | {"admin": "[::1]:0"})
        for host, port in zip(hosts, free_ports(3), strict=True)
    ]
    create_network(tmp_path / "net", members, values)
    homes = [Home(tmp_path / "net" / member.name) for member in members]

    async def run():
        nodes = asyncio.gather(*(build_node(home, LogBook()).run() for home in homes))
        await until(homes[0].admin.exists)
        status = await asyncio.to_thread(query_node, homes[0], "/status")
        return status, await nodes

    status, results = asyncio.run(run())
    assert status["name"] == members[0].name
    assert [result.steps for result in results] == [3, 3, 3]
    assert len({json.loads(home.result.read_text())["accuracy"] for home in homes}) == 1


@pytest.mark.parametrize("family", ["127.0.0.1", "::1"])
def test_wildcard_address_accepts_both_families(family):
    with listen("[::]:0") as server:
        socket.create_connection((family, server.getsockname()[1]), timeout=5).close()
