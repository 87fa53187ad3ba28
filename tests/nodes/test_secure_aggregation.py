"""Real nodes with masked updates end with one certified model, through attacks, power cuts and changes of members."""

import asyncio
from contextlib import suppress

import numpy as np
import pytest
import torch
import uvloop

from p2pnode.config.site.home import Home
from p2pnode.errors import DiskError
from p2pnode.masking.payload import Payload
from p2pnode.node.membership.network_creation import create_home
from p2pnode.node.rounds.masked.work import MaskedWork
from p2pnode.node.rounds.payloads import recover
from p2pnode.node.runtime.recording import replay
from p2pnode.storage.round_log import RoundLog
from p2pnode.testbed.attacks.byzantine_node import byzantine
from p2pnode.testbed.testnet.testnet import free_ports
from tests.loopback import SETTINGS, found_network, until
from tests.loops import Loop, a_model, homes_for, results, started
from tests.nodes.test_reconfiguration import Member, arrive, change
from tests.nodes.test_rounds import assert_one_certified_model, run_beside
from tests.running_nodes import make, run_homes

pytestmark = pytest.mark.long


MASKED = {"name": "consensus", "local_steps": 1, "patience": 30.0, "secure_aggregation": True}


def test_member_with_false_seeds_opens_the_sum_and_no_file_holds_a_seed(tmp_path, monkeypatch):
    genesis, (*homes, liar) = found_network(tmp_path, 5, 1, steps=3, recipe=MASKED, record=True)
    seeds, passed_on, true, unseal = set(), [], Payload._true, Payload.unseal
    monkeypatch.setattr(Payload, "_true", lambda *given: seeds.update((found := true(*given)).values()) or found)
    monkeypatch.setattr(Payload, "unseal", lambda *given: passed_on.extend(found := unseal(*given)) or found)

    async def work():
        attacker = make(liar, byzantine(liar, ["false-seeds", "false-piece", "huge"], ["node4"]).tamper)
        return await run_beside([attacker], [make(home) for home in homes])

    first, *_ = uvloop.run(work())
    assert first.aggregated["node4"] > 0
    assert first.loss < 2.4
    assert passed_on
    assert_one_certified_model(genesis, homes)
    assert replay(next(homes[0].recordings.iterdir())).difference is None
    stored = b"".join(file.read_bytes() for home in homes for file in home.path.rglob("*") if file.is_file())
    assert len(seeds) >= 3 * 5 * 4
    assert not [seed for seed in seeds if seed in stored or seed.hex().encode() in stored]


async def until_a_disk_fails(homes):
    nodes = [make(home) for home in homes]
    runs = [asyncio.create_task(node.run()) for node in nodes]
    await asyncio.wait(runs, return_when=asyncio.FIRST_COMPLETED)
    for node, run in zip(nodes, runs, strict=True):
        node.stop()
        with suppress(DiskError):
            await run


def test_all_members_fail_at_once_and_open_the_same_sums_again_from_their_logs(tmp_path, monkeypatch):
    genesis, homes = found_network(tmp_path, 3, 0, steps=4, recipe=MASKED)
    sums, open_sum, powered = [], MaskedWork._open, [False]

    def watched(work, job):
        opened = open_sum(work, job)
        sums.append((job.slot.step, opened.total.integers.tobytes()))
        if job.slot.step == 2 and not powered[0]:
            raise DiskError("no power")
        return opened

    monkeypatch.setattr(MaskedWork, "_open", watched)
    uvloop.run(until_a_disk_fails(homes))
    assert len(recover(RoundLog(homes[0].rounds, genesis.network)).pieces) >= 2
    powered[0] = True
    for home in homes[:2]:
        home.checkpoint.unlink()
    uvloop.run(run_homes(homes))
    assert [step for step, _ in sums].count(0) == 3 + 2
    assert sorted(step for step, _ in set(sums)) == [0, 1, 2, 3]
    assert_one_certified_model(genesis, homes)


def test_joiner_takes_the_state_with_its_bound_and_counts(tmp_path):
    genesis, homes = found_network(tmp_path, 3, 0, steps=100_000, recipe=MASKED, shutdown_grace_s=1.0)
    late, (port,) = Home(tmp_path / "late"), free_ports(1)
    card = create_home(late, "late", f"127.0.0.1:{port}", SETTINGS, f"127.0.0.1:{port}")
    genesis.save(late.genesis)

    async def work():
        *present, new = [Member(home) for home in (*homes, late)]
        for member in present:
            member.start()
        arriving = asyncio.create_task(arrive(new))
        joined = await change(present, add=(card,))
        await arriving
        await until(lambda: new.node is not None and new.learns_in(joined), "the new member learns")
        assert list(new.node.worker.replica.update.contributions) == [0, 1, 2, 3]
        for member in (*present, new):
            with suppress(asyncio.CancelledError):
                await member.stop()

    uvloop.run(work())


def test_privacy_overlap_and_the_best_round_work_with_masks(tmp_path):
    training, scoring = {"task": "digits", "privacy": 50.0}, {"score_every": 2, "keep_best": True}
    recipe = MASKED | {"local_steps": 2, "overlap": True}
    genesis, homes = found_network(tmp_path, 3, 0, steps=4, recipe=recipe, training=training, scoring=scoring)
    assert [list(one.aggregated.values()) for one in uvloop.run(run_homes(homes))] == [[4] * 3] * 3
    assert_one_certified_model(genesis, homes)


def test_own_loops_learn_what_they_learn_in_the_clear(tmp_path):
    torch.manual_seed(0)
    model, losses = a_model(), []
    for name, options in (("clear", {"codec": "float32", "rule": "mean"}), ("masked", {"secure_aggregation": True})):
        homes, loops = (
            homes_for(model, tmp_path / name, 3, rounds=12, **options),
            [Loop(model, seed) for seed in range(3)],
        )
        results(started(loop.run, home) for loop, home in zip(loops, homes, strict=True))
        assert all(np.array_equal(loop.vector, loops[0].vector) for loop in loops)
        losses.append(loops[0].loss(1000).item())
    assert losses[1] == pytest.approx(losses[0], rel=0.05)
    assert losses[1] < Loop(model).loss(1000).item() / 5
