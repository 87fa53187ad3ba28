"""Nodes of different releases are in one network."""

import asyncio
from unittest.mock import patch

import pytest
import uvloop

from p2pnode.config.changes import ChangeDocument
from p2pnode.network import mesh
from p2pnode.network.codec import BEGIN_WIRE_VERSION
from p2pnode.network.versions import WireVersions
from p2pnode.storage.proposals import approve
from tests.loopback import found_network, until
from tests.running_nodes import make, run_all

pytestmark = pytest.mark.long


def test_nodes_of_two_versions_learn_together_and_refuse_one_without_a_common_version(tmp_path, monkeypatch):
    """Two of the four know how to change the network. That is too few, so the owners' approvals wait."""
    monkeypatch.setattr("p2pnode.node.membership.change_driver._SERVE_OWNER_EVERY_S", 0.01)
    genesis, homes = found_network(tmp_path, 5, 1, steps=100_000)
    nodes = []
    for home, newest in zip(homes, (2, 1, 2, 1, 3), strict=True):
        with patch.object(mesh, "WIRE_VERSIONS", WireVersions(3 if newest == 3 else 1, newest)):
            nodes.append(make(home))
    *together, apart = nodes
    cores = [node.core for node in together]
    for home in (homes[0], homes[2]):
        approve(home, ChangeDocument(network=genesis.network.hex(), lr=0.1))

    async def work():
        runs = [asyncio.create_task(node.run()) for node in nodes]
        await until(lambda: all(apart.mesh.obstacle(peer) for peer in range(4)), "the refusals")
        before = cores[0].engine.position.step
        await until(lambda: min(core.engine.position.step for core in cores) > before + 3, "they learn")
        links = [{link["peer"]: link for link in node.status()["links"]} for node in nodes]
        for node in nodes:
            node.stop()
        await asyncio.gather(*runs)
        return links

    links = uvloop.run(work())
    assert [core.changes.approvals for core in cores] == [{}] * 4
    assert apart.core.engine.position.step == 0
    assert [node._log.of("fault") for node in nodes] == [[]] * 5
    assert [links[0][f"node{peer}"]["wire_version"] for peer in range(1, 5)] == [1, 2, 1, None]
    assert "this node 1 to 2, none in common. Remedy: upgrade p2pnode on this node" in links[0]["node4"]["obstacle"]
    assert "this node 3, none in common. Remedy: upgrade p2pnode on the peer" in links[4]["node0"]["obstacle"]


def test_node_does_not_wait_for_the_begin_of_peers_whose_release_lacks_it(tmp_path, monkeypatch):
    """The peers propose nothing here, so only the answers that the node gives for them let it train."""
    _, homes = found_network(tmp_path, 4, 1, steps=1, recipe={"name": "consensus"}, start_wait_s=3600.0)
    nodes = [make(homes[0])]
    with patch.object(mesh, "WIRE_VERSIONS", WireVersions(1, BEGIN_WIRE_VERSION - 1)):
        nodes += map(make, homes[1:])
    for node in nodes[1:]:
        monkeypatch.setattr(node.core.engine.rounds.loading, "ends", lambda *_, **__: False)

    async def work():
        runs = asyncio.create_task(run_all(*nodes))
        await until(lambda: nodes[0].core.engine.rounds.loading.is_over, "the node begins")
        for node in nodes:
            node.stop()
        await runs

    uvloop.run(work())
    assert [node._log.of("fault") for node in nodes] == [[]] * 4
