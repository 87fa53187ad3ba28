"""Real nodes never train on from a stale model in silence, and a run that lost most of its steps fails."""

import asyncio
import json

import numpy as np
import pytest
import uvloop

from p2pnode.config.changes import ChangeDocument
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.node.membership.decisions import enter
from p2pnode.node.membership.joining import join
from p2pnode.node.membership.network_creation import create_home
from p2pnode.node.runtime.process import run_node
from p2pnode.storage.proposals import approve
from p2pnode.testbed.testnet.testnet import failed_runs, free_ports
from tests.loopback import SETTINGS, found_network
from tests.running_nodes import make, model, run_homes

pytestmark = pytest.mark.long


TRAINED = 12


async def live(home):
    while True:
        node = make(home)
        result = await node.run()
        if node.decision is None:
            return result
        enter(home, Genesis.load(home.genesis), node.decision)


def joined(folder, nodes, f, joiners, recipe, more=1):
    """Train, and then take `more` steps with new members.

    Returns the results, and each model's distance from the trained one, relative to that of the initial weights.
    """
    genesis, homes = found_network(folder, nodes, f, steps=TRAINED, recipe=recipe, shutdown_grace_s=30.0)
    new, addresses = [Home(folder / f"new{i}") for i in range(joiners)], map("127.0.0.1:{}".format, free_ports(joiners))
    cards = tuple(create_home(home, home.path.name, at, SETTINGS, at) for home, at in zip(new, addresses, strict=True))
    for home in (*homes, *new):
        home.genesis.unlink(missing_ok=True)
        genesis.save(home.genesis)

    async def arrive(home):
        await join(home, lambda: b"", lambda: None)
        return await live(home)

    async def work():
        first = make(homes[0])
        initial = first.worker.trainer.vector.numpy()
        await asyncio.gather(first.run(), run_homes(homes[1:]))
        trained = model(homes[0])
        for home in homes:
            approve(home, ChangeDocument(network=genesis.network.hex(), add=cards, steps=TRAINED + more))
        results = await asyncio.wait_for(asyncio.gather(*map(live, homes), *map(arrive, new)), 120)
        return results, [
            np.linalg.norm(model(one) - trained) / np.linalg.norm(initial - trained) for one in homes + new
        ]

    return uvloop.run(work())


@pytest.mark.parametrize(
    ("nodes", "f", "joiners", "recipe", "more"),
    [
        (5, 1, 5, {}, 1),
        (2, 0, 2, {"slices": 3}, 3),
        (2, 0, 2, {"name": "resam", "gather": "all"}, 1),
    ],
)
def test_more_than_f_joiners_take_the_model_and_set_nobody_back(tmp_path, nodes, f, joiners, recipe, more):
    results, distances = joined(tmp_path, nodes, f, joiners, recipe, more)
    assert max(distances) < 0.25
    assert {result.failure for result in results} == {None}


def test_run_that_discards_its_steps_fails_also_when_it_is_started_again(tmp_path):
    _, [home] = found_network(tmp_path, 1, training={"task": "digits", "lr": 1e30})
    for _ in range(2):
        assert run_node(home) == 1
        result = json.loads(home.result.read_text())
        assert "discarded 5 of 6 steps" in result["failure"]
    assert failed_runs([result, {}, {}], 1) == [f"node0: {result['failure']}"]


def test_testnet_fails_if_more_than_f_nodes_skipped_most_steps():
    away = {"name": "a", "failure": "skipped", "skipped": 9, "discarded": 0}
    assert failed_runs([away, {}, {}, {}, {}], 1) == []
    assert failed_runs([away | {"certified": False}, {}, {}, {}, {}], 1)
    assert failed_runs([away, away, {}, {}, {}], 1) == ["a: skipped"] * 2
