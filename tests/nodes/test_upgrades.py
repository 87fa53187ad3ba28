"""Real nodes upgrade one by one while their network learns, beside a Byzantine member.

The earlier release is today's code without its steps of upgrade. The network's genesis states no rule and no revision.
"""

import asyncio
import shutil
from collections import defaultdict
from contextlib import suppress
from random import Random
from unittest.mock import patch

import numpy as np
import pytest
import uvloop

from p2pnode.config.changes import ChangeDocument
from p2pnode.config.genesis import Genesis
from p2pnode.errors import P2PNodeError
from p2pnode.legacy import upgrades
from p2pnode.node.rounds.certified.certificate import Certificate
from p2pnode.node.rounds.upgrade_gate import REPEATED_ROUNDS_MAX
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds import sequence
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.storage.homes.run_files import step_of
from p2pnode.storage.proposals import approve
from p2pnode.testbed.attacks.byzantine_node import byzantine
from tests.loopback import found_network, until
from tests.raising import raises
from tests.running_nodes import make, model

pytestmark = pytest.mark.long

STEPS = 48

ROUNDS = {"name": "consensus", "local_steps": 1, "patience": 0.2}
PRIVATE = {"task": "digits", "privacy": 8.0}
NETWORKS = {
    "consensus": (4, ROUNDS),
    "masked": (5, ROUNDS | {"secure_aggregation": True}),
    "trimmed": (5, {"name": "trimmed", "patience": 0.1}),
}


def outdated_network(folder, kind, steps=STEPS, **settings):
    n, recipe = NETWORKS[kind]
    settings = {"checkpoint_every": 4, "shutdown_grace_s": 3.0} | settings
    genesis, homes = found_network(folder, n, 1, steps=steps, recipe=recipe, **settings)
    genesis = genesis.model_copy(update={"recipe": genesis.recipe.model_copy(update={"rule": None, "revision": None})})
    for home in homes:
        genesis.save(home.genesis)
    assert genesis.is_outdated
    return genesis, [Site(home) for home in homes]


class Site:
    """A home whose node follows its network through changes, under the earlier release or today's."""

    def __init__(self, home):
        self.home, self.nodes, self.result, self.life = home, [], None, None

    @property
    def node(self):
        return self.nodes[-1]

    @property
    def step(self):
        return self.node.worker.model_step

    def logged(self, event):
        return self.node._log.of(event)

    def start(self, *, upgraded, attacks=()):
        def build():
            tamper = byzantine(self.home, attacks, [self.home.path.name]).tamper if attacks else None
            with patch.object(upgrades, "_STEPS", upgrades._STEPS if upgraded else ()):
                self.nodes.append(make(self.home, tamper))

        async def live():
            self.result = await self.node.run()
            while self.node.move_on():
                build()
                self.result = await self.node.run()

        build()
        self.life = asyncio.create_task(live())

    async def stop(self, *, crashes=False):
        if crashes:
            self.node.worker.save_checkpoint = lambda: None
        self.node.stop()
        await self.life


@pytest.fixture
def seen(monkeypatch):
    """The states that the nodes compute, and the members of the sums that they begin to open."""
    states, sums, enter, unmask = defaultdict(dict), defaultdict(set), Rounds._enter, Rounds._unmask

    def entering(rounds, ready, now):
        states[rounds.party.network, ready.slot][rounds.party.me] = ready.digest
        enter(rounds, ready, now)

    def unmasking(rounds, now):
        sums[rounds.position].add(rounds._choice.origins)
        return unmask(rounds, now)

    monkeypatch.setattr(Rounds, "_enter", entering)
    monkeypatch.setattr(Rounds, "_unmask", unmasking)
    monkeypatch.setattr(sequence, "STUCK_S", 1.0)
    return states, sums


def assert_certified_from(genesis, sites):
    assert len({model(site.home).tobytes() for site in sites}) == 1
    for site in sites:
        assert Certificate.load(site.home.model_certificate).signed_in(genesis) == Genesis.load(site.home.genesis)


LIES = ("stays behind", "vouches for the oldest state", "invents a state", "sends other bytes", "equivocates")


def upgrade_liar(liar, lie, oldest):
    if lie == "vouches for the oldest state" and oldest.exists():
        shutil.copy(oldest, liar.home.checkpoint)
    liar.start(upgraded=True, attacks=["equivocate"] if lie == "equivocates" else ())
    if (takeover := getattr(liar.node.worker.replica, "takeover", None)) is None:
        return
    write = takeover.write

    def write_other_bytes(slot, hurry, out):
        write(slot, hurry, out)
        out[:64] = 0x7F

    if lie == "invents a state":
        takeover.position = Slot(STEPS - 1, TRAINING)
    elif lie == "sends other bytes":
        takeover.write = write_other_bytes


def search(folder, seed, seen):
    """Runs one scenario, checks it, and returns whether the run has finished."""
    random, kind, lie = Random(seed), list(NETWORKS)[seed % 3], LIES[seed // 3 % len(LIES)]
    old, (*sites, liar) = outdated_network(folder, kind)
    order, saved, oldest = random.sample(sites, len(sites)), [], folder / "oldest"
    held = []
    liar_after = random.randrange(len(sites))

    async def work():
        for site in sites:
            site.start(upgraded=False)
        liar.start(upgraded=False, attacks=["equivocate"] if lie == "equivocates" else ())
        goal = random.randrange(1, 8)
        for place, site in enumerate(order):
            # The old network needs all but one of its members.
            goes_on = place + (place > liar_after and lie != "stays behind") + (lie == "equivocates") <= 1
            await until(lambda site=site, goal=goal: site.step >= goal or not goes_on, "the old network learns")  # noqa: B023
            await site.stop(crashes=random.random() < 0.4)
            if place == 0 and site.home.checkpoint.exists():
                shutil.copy(site.home.checkpoint, oldest)
            site.start(upgraded=True)
            saved.append(site.step)
            held.append((site.step, site.node.worker.exchanged_model.tobytes()))
            goal += random.randrange(26)
            if place == liar_after and lie != "stays behind":
                await liar.stop()
                upgrade_liar(liar, lie, oldest)

        def waits():
            return any(site.logged("round waits") for site in sites) and not is_certain

        def refuses(site):
            error = site.life.exception() if site.life.done() else None
            return getattr(error, "code", None) == "run.no-common-model" and not is_certain

        is_certain = kind == "trimmed" or (
            kind == "consensus" and any(held.count(one) > 1 and one[0] == max(saved) for one in held)
        )
        await until(lambda: waits() or any(site.life.done() for site in sites), f"the end, from {saved}", 120)
        has_finished = not waits() and not any(map(refuses, sites))
        if has_finished:
            await asyncio.gather(*(site.life for site in sites))
        for site in (*sites, liar):
            with suppress(P2PNodeError):
                await site.stop()
        return has_finished

    has_finished, (states, sums) = uvloop.run(work()), seen
    print(f"seed {seed}: {kind}, the liar {lie}, checkpoints {saved}, finished: {has_finished}")
    for site in sites:
        assert {peer for node in site.nodes for peer, _ in node.faults.faults} <= {len(sites)}, (
            "nobody is accused wrongly"
        )
        assert site.nodes[0].faults.proofs.keys() <= site.node.faults.proofs.keys()
        assert all(
            went_on["round"] > max(saved) - REPEATED_ROUNDS_MAX for went_on in site.logged("upgraded run goes on")
        )
        assert all("p2pnode export" in one["reason"] for one in site.logged("round waits"))
        assert not has_finished or (site.result.steps + site.result.skipped, site.result.loss < 1.0) == (STEPS, True)
    assert all(len({digest for one, digest in by.items() if one < len(sites)}) <= 1 for by in states.values())
    assert all(len(members) == 1 for members in sums.values()), "no masked sum is repeated with other members"
    if has_finished and kind != "trimmed":
        assert_certified_from(old, sites)
    return has_finished


@pytest.mark.parametrize("seed", [3, 7, 14, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(15, 45))])
def test_sites_upgrade_in_any_order_beside_a_liar(tmp_path, seed, seen):
    search(tmp_path, seed, seen)


async def stop_at(sites, step):
    await until(lambda: all(site.step >= step for site in sites), "they learn")
    await asyncio.gather(*(site.stop() for site in sites))


async def crash_at(sites, step):
    """Runs the earlier release, and ends it without a checkpoint. Returns the models that the nodes had then."""
    for site in sites:
        site.start(upgraded=False)
    await until(lambda: all(site.step >= step for site in sites), "they learn")
    await asyncio.gather(*(site.stop(crashes=True) for site in sites))
    assert not any(site.home.checkpoint.exists() for site in sites)
    return [site.node.worker.exchanged_model.copy() for site in sites]


@pytest.mark.parametrize("kind", ["consensus", "trimmed"])
def test_crashed_private_run_keeps_the_steps_since_its_checkpoint(tmp_path, kind, full_rounds):
    _, sites = outdated_network(tmp_path, kind, 12, checkpoint_every=100, training=PRIVATE)

    first = make(found_network(tmp_path / "twin", 1, training=PRIVATE)[1][0]).worker.exchanged_model

    async def work():
        before = await crash_at(sites, 6)
        for site, old in zip(sites, before, strict=True):
            site.start(upgraded=True)
            assert site.step >= 5
            assert np.linalg.norm(site.node.worker.exchanged_model - old) < 0.7 * np.linalg.norm(old - first)
        await asyncio.gather(*(site.life for site in sites))

    uvloop.run(work())
    assert all(site.result.failure is None and site.result.privacy["epsilon"] <= 8 for site in sites)


def test_crashed_and_stopped_sites_of_a_private_run_both_have_a_blank_rule(tmp_path, full_rounds):
    """Otherwise their states would differ even where their models are equal."""
    _, sites = outdated_network(tmp_path, "consensus", 12, checkpoint_every=100, training=PRIVATE)

    async def work():
        for site in sites:
            site.start(upgraded=False)
        await until(lambda: all(site.step >= 2 for site in sites), "they learn")
        await asyncio.gather(*(site.stop(crashes=site is not sites[0]) for site in sites))

    uvloop.run(work())
    for site in sites:
        model = make(site.home).worker.replica.model
        assert not model.accounts.table.any()
        assert not model.cap.table.any()


def test_crashed_private_run_with_masks_is_left_to_its_own_release(tmp_path, full_rounds):
    old, sites = outdated_network(tmp_path, "masked", 12, checkpoint_every=100, training=PRIVATE)
    uvloop.run(crash_at(sites, 3))
    with raises("run.unsaved-private-rounds", match="the rounds 1 to "):
        make(sites[0].home)
    assert Genesis.load(sites[0].home.genesis) == old


def test_approved_change_takes_effect_after_the_upgrade(tmp_path):
    old, sites = outdated_network(tmp_path, "consensus", 6)

    async def work():
        for site in sites:
            approve(site.home, ChangeDocument(network=old.network.hex(), steps=9))
            site.start(upgraded=True)
        await asyncio.gather(*(site.life for site in sites))

    uvloop.run(work())
    assert [site.result.steps for site in sites] == [9] * 4
    assert_certified_from(old, sites)


def test_masked_round_waits_for_the_members_of_its_earlier_sum(tmp_path, seen, full_rounds):
    old, sites = outdated_network(tmp_path, "masked", 10, checkpoint_every=100)

    async def work():
        for site in sites:
            site.start(upgraded=False)
        await until(lambda: all(site.step >= 2 for site in sites), "they learn")
        for site in sites:
            site.node.worker.save_checkpoint = lambda: None
        await asyncio.gather(*(site.stop() for site in sites))
        with (
            patch.object(sequence.Plan, "patience", lambda *_: 0.2),
            patch.object(sequence.Plan, "wait_at_start", lambda *_, voted: 0),
        ):
            for site in sites[1:]:
                site.start(upgraded=True)
            await until(lambda: sites[1].logged("round waits"), "the others wait")
        assert "node0, node1, node2, node3, node4. A sum of other sites" in sites[1].logged("round waits")[0]["reason"]
        sites[0].start(upgraded=True)
        await asyncio.gather(*(site.life for site in sites))

    uvloop.run(work())
    assert all(len(members) == 1 for members in seen[1].values())
    assert_certified_from(old, sites)


def test_sites_without_a_common_checkpoint_get_the_two_commands(tmp_path, seen):
    _, sites = outdated_network(tmp_path, "consensus")

    async def work():
        for place, owner in enumerate(sites):
            for site in sites:
                site.start(upgraded=False)
            await stop_at(sites, (step_of(sites[0].home.checkpoint) or 0) + 3)
            shutil.copy(owner.home.checkpoint, tmp_path / str(place))
        for place, site in enumerate(sites):
            shutil.copy(tmp_path / str(place), site.home.checkpoint)
            site.start(upgraded=True)
        return await asyncio.gather(*(site.life for site in sites), return_exceptions=True)

    for place, error in enumerate(uvloop.run(work())):
        with raises("run.no-common-model", P2PNodeError, match="p2pnode export .* `p2pnode next propose .* --start"):
            raise error
        assert sites[place].home.checkpoint.read_bytes() == (tmp_path / str(place)).read_bytes()


def test_site_that_upgraded_early_follows_a_change_that_the_others_decided(tmp_path, seen):
    old, (early, *others) = outdated_network(tmp_path, "consensus", 100_000)

    async def work():
        early.start(upgraded=True)
        for site in others:
            approve(site.home, ChangeDocument(network=old.network.hex(), lr=0.1))
            site.start(upgraded=False)
        await until(lambda: all(Genesis.load(site.home.genesis).training.lr == 0.1 for site in (early, *others)))
        for site in others:
            await site.stop()
            site.start(upgraded=True)
        goal = max(site.step for site in others) + 3
        await stop_at([early, *others], goal)

    uvloop.run(work())
    assert len({Genesis.load(site.home.genesis).network for site in (early, *others)}) == 1
