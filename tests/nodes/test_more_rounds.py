"""A finished `consensus` network goes on from its common model."""

import asyncio

import pytest
import uvloop

from p2pnode.config.changes import ChangeDocument
from p2pnode.storage.proposals import approve
from tests.loopback import found_network
from tests.nodes.test_reconfiguration import Member
from tests.running_nodes import run_homes

pytestmark = pytest.mark.long


def test_finished_network_takes_more_rounds(tmp_path):
    recipe = {"name": "consensus", "local_steps": 2}
    genesis, homes = found_network(tmp_path, 3, steps=6, recipe=recipe, shutdown_grace_s=30.0)
    members = [Member(home) for home in homes]

    async def work():
        results = await run_homes(homes)
        for home in homes[:2]:
            approve(home, ChangeDocument(network=genesis.network.hex(), steps=9))
        for member in members:
            member.start()
        await asyncio.wait_for(asyncio.gather(*(member.life for member in members)), 60)
        return results[0].loss

    before = uvloop.run(work())
    ((first, steps, loss),) = {(one.genesis.first_step, one.result.steps, one.result.loss) for one in members}
    assert (first, steps) == (6, 9)
    assert loss < before
