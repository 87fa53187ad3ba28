"""Real nodes that share their noise end with one certified model, through attacks, crashes and a removal."""

import asyncio
import json
from contextlib import suppress

import pytest
import torch
import uvloop

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.errors import DiskError
from p2pnode.node.rounds.masked.work import MaskedWork
from p2pnode.node.runtime.build import build_node
from p2pnode.testbed.attacks.byzantine_node import byzantine
from tests.loopback import LogBook, found_network
from tests.nodes.test_reconfiguration import Member, change
from tests.nodes.test_rounds import assert_one_certified_model, run_beside
from tests.nodes.test_secure_aggregation import until_a_disk_fails
from tests.raising import raises
from tests.running_nodes import make, run_all, run_homes

pytestmark = pytest.mark.long


SHARED = {"name": "consensus", "patience": 30.0, "secure_aggregation": True, "shared_noise": True}
TRAINING = {"task": "digits", "privacy": 8.0, "noise_multiplier": 2.0, "local_batch": 100, "momentum": 0.0}
TRAINING |= {"clip": 0.2, "lr": 3.0}


def found(folder, nodes, f, steps, recipe=SHARED, training=None, **settings):
    return found_network(folder, nodes, f, steps=steps, recipe=recipe, training=TRAINING | (training or {}), **settings)


def runs_of(home):
    return [run for run in json.loads(home.privacy.read_text(encoding="utf-8")).values() if isinstance(run, dict)]


def test_members_learn_although_an_attacker_counts_in_every_sum_and_aims_its_noise(tmp_path):
    genesis, (*homes, liar) = found(tmp_path, 5, 1, 12)

    async def work():
        attacker = make(liar, byzantine(liar, ["sign-flip", "foresee-coin", "steer-coin"], ["node4"]).tamper)
        return await run_beside([attacker], [make(home) for home in homes])

    first, *_ = uvloop.run(work())
    assert (first.aggregated["node4"], first.loss < 2.0) == (12, True)
    assert first.privacy["rests_on_shared_noise"]
    assert 0 < first.privacy["epsilon"] <= 8
    assert_one_certified_model(genesis, homes)


def test_members_learn_while_one_is_down(tmp_path):
    genesis, (*homes, _) = found(tmp_path, 5, 1, 3, SHARED | {"patience": 0.0}, shutdown_grace_s=0.0)
    assert [sum(one.aggregated.values()) for one in uvloop.run(run_homes(homes))] == [3 * 4] * 4
    assert_one_certified_model(genesis, homes)


@pytest.mark.parametrize("failing", ["_toss", "_open"])
def test_all_members_fail_at_once_and_open_each_sum_under_one_coin(tmp_path, monkeypatch, failing):
    genesis, homes = found(tmp_path, 3, 0, 4)
    sums, powered, real = set(), [False], {name: getattr(MaskedWork, name) for name in ("_toss", "_open")}

    def watched(name):
        def call(work, job, *more):
            outcome = real[name](work, job, *more)
            if name == "_open":
                sums.add((job.slot.step, outcome.total.integers.tobytes()))
            if (name, job.slot.step, powered[0]) == (failing, 2, False):
                raise DiskError("no power")
            return outcome

        return call

    for name in real:
        monkeypatch.setattr(MaskedWork, name, watched(name))
    uvloop.run(until_a_disk_fails(homes))
    before, powered[0] = runs_of(homes[0]), True
    homes[0].checkpoint.unlink()
    uvloop.run(run_homes(homes))
    assert sorted(step for step, _ in sums) == [0, 1, 2, 3]
    assert runs_of(homes[0]) == before
    assert_one_certified_model(genesis, homes)


def test_shares_grow_when_a_member_leaves_and_no_key_can_join(tmp_path):
    genesis, homes = found(tmp_path, 6, 1, 3000, training={"local_batch": 4}, shutdown_grace_s=1.0)

    async def work():
        members = [Member(home) for home in homes]
        for member in members:
            member.start()
        smaller = await change(members, remove=("node0",))
        share = members[1].node.worker.replica.config.features.masked.member.scheme.shares
        for member in members:
            with suppress(asyncio.CancelledError):
                await member.stop()
        return smaller, share

    smaller, share = uvloop.run(work())
    assert share.deviation / share.sample == pytest.approx(2.0 / (5 - 2 - 1) ** 0.5, rel=0.02)
    assert [bool(run["shared"]) for run in runs_of(homes[1]) if "key" in run] == [True, True]
    for refused, cause in (({"add": genesis.members[:1]}, "a new key"), ({"f": 0}, "with f = 0")):
        with raises("change.needs-consent", match=f"noise, and {cause}"):
            next_genesis(smaller, ChangeDocument(network=smaller.network.hex(), **refused), smaller.first_step)


def test_weights_that_on_step_changes_are_replaced_in_each_round(tmp_path):
    genesis, (first, *others) = found(tmp_path, 3, 0, 3)

    def erase(step):
        if step.step == 1:
            with torch.no_grad():
                node.worker.trainer.exchanged[0].zero_()

    async def work():
        nonlocal node
        node = build_node(first, log, on_step=erase)
        await run_all(node, *map(make, others))

    log, node = LogBook(), None
    uvloop.run(work())
    assert [details["step"] for details in log.of("changes undone")] == [1]
    assert_one_certified_model(genesis, [first, *others])
