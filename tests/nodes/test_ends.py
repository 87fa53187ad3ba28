"""Real nodes at the very end of a network that changes."""

import asyncio

import pytest
import uvloop

from p2pnode.config.changes import ChangeDocument
from p2pnode.storage.proposals import approve
from tests.loopback import found_network, until
from tests.running_nodes import make, run_all

pytestmark = pytest.mark.long


def propose(homes, genesis, **values):
    for home in homes:
        approve(home, ChangeDocument(network=genesis.network.hex(), **values))


def test_members_that_have_finished_follow_a_change_while_they_stay_for_others(tmp_path):
    genesis, homes = found_network(tmp_path, 2, steps=2)

    async def work():
        nodes = [make(home) for home in homes]
        for node in nodes:
            node.core._leave_if_alone = lambda: None  # as if a third one still needed them
        runs = asyncio.create_task(run_all(*nodes))
        await until(lambda: all(node.core.done for node in nodes), "they finish")
        propose(homes, genesis, steps=9)
        await runs
        assert [node.decision.change.step for node in nodes] == [2, 2]

    uvloop.run(work())
