"""A network goes on as another one after a change: with the members' models, and counting on the steps."""

import asyncio
from dataclasses import replace
from itertools import product

import pytest
import uvloop

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.site.home import Home
from p2pnode.node.membership.network_creation import create_home
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.effects import Ends
from p2pnode.testbed.testnet.testnet import free_ports
from tests.ideal import digest
from tests.loopback import SETTINGS, found_network, until
from tests.running_nodes import make, model, run_all

pytestmark = pytest.mark.long


def take(homes, end=None):
    """Run all nodes until so many steps are taken, or to the end: where each began, and the results."""

    async def work():
        drivers = [make(home) for home in homes]
        for driver in drivers:
            if end is not None:
                driver.core.handle([Ends(end, decided=True)], 0.0)
        began = [driver.core.engine.position.step for driver in drivers]
        results = await run_all(*drivers)
        assert [driver._log.of("fault") + driver._log.of("left behind") for driver in drivers] == [[]] * len(drivers)
        return began, results

    return uvloop.run(work())


def apply(genesis, homes, step, **values):
    """Give all homes the genesis that follows."""
    after = next_genesis(genesis, ChangeDocument(network=genesis.network.hex(), **values), step)
    for home in homes:
        after.save(home.genesis)
    return after


@pytest.mark.parametrize(
    ("recipe", "training"),
    [
        ({"name": "ce", "local_steps": 2}, {"lr_decay_every": 3}),
        ({"name": "dsgd", "slices": 4}, {}),
        ({"name": "learn"}, {"local_batch": 2}),
    ],
    ids=["decay and local steps", "slices", "growing batches"],
)
def test_change_that_concerns_no_training_leaves_the_model_as_it_would_be(tmp_path, recipe, training):
    """A single node computes the same model to the last bit, in one epoch or in three."""
    training = {"task": "digits", **training}
    genesis, (home,) = found_network(tmp_path / "whole", 1, steps=12, recipe=recipe, training=training)
    take([home])
    genesis, (other,) = found_network(tmp_path / "parts", 1, steps=12, recipe=recipe, training=training)
    for step, port in ((3, 1), (7, 2)):
        take([other], step)
        moved = genesis.members[0].model_copy(update={"address": f"127.0.0.1:{port}"})
        genesis = apply(genesis, [other], step, replace=(moved,))
    assert take([other])[0] == [7]
    assert model(other).tobytes() == model(home).tobytes()


def test_members_join_and_leave_a_network_that_learns(tmp_path):
    """One member hears of the change after the others have ended."""
    genesis, homes = found_network(tmp_path, 5, 1, steps=1000)
    end = Ends(12, decided=True)

    async def work():
        drivers = [make(home) for home in homes]
        *protocols, last = [driver.core.engine.protocol for driver in drivers]
        for driver in drivers[:4]:
            driver.core.handle([end], 0.0)
        runs = [asyncio.create_task(driver.run()) for driver in drivers]
        await until(lambda: all(one.finished for one in protocols) and last.position.step == 12, "they end")
        assert not last.finished, "it waits for them"
        drivers[4]._post(end)
        assert [(await run).steps for run in runs] == [12] * 5

    uvloop.run(work())
    late, (port,) = Home(tmp_path / "late"), free_ports(1)
    card = create_home(late, "late", f"127.0.0.1:{port}", SETTINGS, f"127.0.0.1:{port}")
    present = [*homes[1:], late]
    apply(genesis, present, 12, add=(card,), remove=("node0",), steps=15)
    began, results = take(present)
    assert (began, [result.steps for result in results]) == ([12] * 5, [15] * 4 + [3])
    assert min(result.accuracy for result in results) > 0.6, "the new member has the others' model"


def test_run_that_a_change_shortens_ends_with_the_model_that_it_has(tmp_path):
    genesis, homes = found_network(tmp_path, 2, steps=12, recipe={"name": "dsgd"})
    take(homes, 4)
    before = [model(home).tobytes() for home in homes]
    after = apply(genesis, homes, 4, steps=3)
    began, results = take(homes)
    assert (after.training.steps, began, [result.steps for result in results]) == (4, [4, 4], [4, 4])
    assert [model(home).tobytes() for home in homes] == before


def test_signatures_of_a_removed_member_count_until_its_last_step(tmp_path):
    """Neither what it signed for the old network nor what it signs for the next one passes as anybody's there."""
    genesis, homes = found_network(tmp_path, 5, 1, steps=12)
    removed = NodeKey.load(homes[4].key)

    def believed(slot):
        """The members that could have signed what this key does."""
        party, found = make(homes[0]).core.party, set()
        for origin, network in product(party.committee.members, {genesis.network, party.network}):
            header = replace(party.header(origin, slot, digest("x")), network=network)
            statement = header.proposal().statement
            if party.verify(origin, statement, removed.sign(statement)):
                found.add(origin)
        return found

    assert believed(Slot(5)) == {4}
    apply(genesis, homes[:4], 6, remove=("node4",), f=0)
    assert believed(Slot(6)) == set()


@pytest.mark.parametrize(
    ("training", "values", "notices"),
    [({"privacy": 4.0, "delta": 1 / 320}, {"remove": ("node4",)}, 0), ({}, {"local_batch": 5000}, 1)],
    ids=["more samples than 1/δ", "fewer samples than a batch"],
)
def test_node_starts_after_a_change_that_does_not_suit_its_samples(tmp_path, training, values, notices):
    genesis, (home, *_) = found_network(tmp_path, 5, training={"task": "digits", **training})

    async def start():
        node = make(home)
        node.stop()
        await node.run()
        return node._log.of("not as set up")

    uvloop.run(start())
    apply(genesis, [home], 3, **values)
    assert ["It takes them all" in details["reason"] for details in uvloop.run(start())] == [True] * notices
