"""Real nodes of the recipe `consensus` end with one certified model, whatever happens on the way."""

import asyncio
from contextlib import suppress

import pytest
import uvloop

from p2pnode.arrays import scratch
from p2pnode.config.identity.keys import SignatureVerifier
from p2pnode.errors import DiskError
from p2pnode.node.rounds.payloads import recover
from p2pnode.node.runtime.recording import replay
from p2pnode.protocols.rounds.timing import loading
from p2pnode.storage.round_log import RoundLog
from p2pnode.testbed.attacks.byzantine_node import byzantine
from tests.loopback import PATIENCE_S, found_network, until
from tests.running_nodes import make, model, run_all, run_homes

pytestmark = pytest.mark.long


def consensus(folder, nodes, f, steps, patience=30.0, **settings):
    recipe = {"name": "consensus", "local_steps": 1, "patience": patience}
    return found_network(folder, nodes, f, steps=steps, recipe=recipe, **settings)


def assert_one_certified_model(genesis, homes):
    keys = SignatureVerifier([bytes.fromhex(member.public_key) for member in genesis.members])
    certificates = [recover(RoundLog(home.rounds, genesis.network)).certificate for home in homes]
    assert all(one.holds(genesis.network, genesis.training.steps, genesis.committee, keys) for one in certificates)
    assert len({one.model for one in certificates}) == len({model(home).tobytes() for home in homes}) == 1


async def run_beside(others, nodes):
    """Run until `nodes` are done, and then stop all."""
    runs = [asyncio.create_task(node.run()) for node in (*nodes, *others)]
    await until(lambda: all(node.core.done for node in nodes) or any(run.done() for run in runs), "they finish")
    for node in (*nodes, *others):
        node.stop()
    return (await asyncio.gather(*runs))[: len(nodes)]


def test_every_member_counts_in_every_round_and_a_recording_replays(tmp_path):
    genesis, homes = consensus(tmp_path, 4, 1, 3, record=True)
    results = uvloop.run(run_homes(homes))
    assert [list(result.aggregated.values()) for result in results] == [[3] * 4] * 4
    assert_one_certified_model(genesis, homes)
    replayed = replay(next(homes[0].recordings.iterdir()))
    assert replayed.difference is None
    assert replayed.actions > 30


def test_new_run_waits_by_default_for_a_member_that_has_not_started_and_names_it(tmp_path, monkeypatch):
    monkeypatch.setattr(loading, "QUIET_S", 0.0)
    _, homes = consensus(tmp_path, 4, 1, 2, start_wait_s=None)

    async def work():
        early = [make(home) for home in homes[:3]]
        running = asyncio.ensure_future(run_all(*early))
        await until(lambda: all(node._log.of("waits for start") for node in early), "they name the fourth", 30)
        assert all("node3" in {one["peer"] for one in node._log.of("waits for start")} for node in early)
        status = early[0].status()
        assert (status["waiting_for"], 0 < status["waiting"]["begins_in"] <= 900) == (["node3"], True)
        return [*await run_all(make(homes[3])), *await running]

    assert [result.aggregated["node3"] for result in uvloop.run(work())] == [2] * 4


def test_node_alone_keeps_a_bounded_log_and_journal(tmp_path):
    genesis, (home,) = consensus(tmp_path, 1, 0, 70)
    uvloop.run(run_homes([home]))
    assert_one_certified_model(genesis, [home])
    assert min(recover(RoundLog(home.rounds, genesis.network)).own).step == 48
    assert b"proposal 47 " not in home.journal.read_bytes()
    assert b"proposal 48 " in home.journal.read_bytes()


@pytest.mark.parametrize("flushes", [9, 11, 13])
def test_all_members_fail_at_once_without_a_checkpoint_and_no_round_changes(tmp_path, flushes):
    genesis, homes = consensus(tmp_path, 4, 1, 5)

    def choices():
        logs = [recover(RoundLog(home.rounds, genesis.network)).votes for home in homes]
        return {(slot, one.decision.change) for votes in logs for slot, one in votes.items() if one.decision}

    async def fail():
        nodes, left = [make(home) for home in homes], [4 * flushes]
        for node in nodes:

            def flush(flush=node._drivers._flush):
                left[0] -= 1
                if left[0] < 0:
                    raise DiskError("no power")
                flush()

            node._drivers._flush = flush
        runs = [asyncio.create_task(node.run()) for node in nodes]
        await asyncio.wait(runs, return_when=asyncio.FIRST_COMPLETED)
        for node, run in zip(nodes, runs, strict=True):
            node.stop()
            with suppress(DiskError):
                await run

    uvloop.run(fail())
    before = choices()
    for home in homes:
        home.checkpoint.unlink()
    uvloop.run(run_homes(homes))
    assert set() < before < choices()
    assert len(choices()) == 5 + 1  # and the round of the last scores
    assert_one_certified_model(genesis, homes)


def test_late_node_fetches_the_true_state_in_spite_of_a_false_one(tmp_path):
    genesis, homes = consensus(tmp_path, 5, 1, 25, patience=0.01, checkpoint_every=1, shutdown_grace_s=PATIENCE_S)

    async def work():
        await run_beside([], [make(home) for home in homes[1:]])
        liar = make(homes[1], byzantine(homes[1], ["false-state"], ["node1"]).tamper)
        late = make(homes[0])
        await run_beside([liar, *(make(home) for home in homes[2:4])], [late])
        assert late._log.of("state fetched") == [{"reason": "the node was too far behind"}]

    uvloop.run(work())
    assert_one_certified_model(genesis, homes)


def test_large_state_passes_through_files_at_both_ends(tmp_path, monkeypatch):
    genesis, homes = consensus(tmp_path, 4, 1, 1)
    files = []

    class Watched(scratch._Mapping):
        def __init__(self, *_):
            files.append(self)

    monkeypatch.setattr(scratch, "_Mapping", Watched)
    monkeypatch.setattr(scratch, "PIECE_BYTES", 1000)
    monkeypatch.setattr(scratch, "RESIDENT_SHARE", 100)

    async def work():
        nodes = [make(home) for home in homes]
        nodes[0].worker.replica.model.vector[0] += 1
        await run_all(*nodes)

    uvloop.run(work())
    assert sum(file.touched > 1.9 * len(file) for file in files) >= 2, "both report each write and each read"
    assert_one_certified_model(genesis, homes)


def test_node_that_computes_another_state_adopts_its_peers_and_counts_again(tmp_path):
    genesis, homes = consensus(tmp_path, 4, 1, 3)

    async def work():
        nodes = [make(home) for home in homes]
        nodes[0].worker.replica.model.vector[0] += 1
        results = await run_all(*nodes)
        assert [len(node._log.of("state fetched")) for node in nodes] == [1, 0, 0, 0]
        assert not any(node.faults.faults for node in nodes)
        assert results[1].aggregated["node0"] == 3

    uvloop.run(work())
    assert_one_certified_model(genesis, homes)


@pytest.mark.parametrize(
    ("attack", "fault"), [("equivocate", "equivocated"), ("censor", "malformed"), ("false-base", "malformed")]
)
def test_attacker_is_reported_and_every_honest_update_counts(tmp_path, attack, fault):
    genesis, (*homes, home) = consensus(tmp_path, 4, 1, 4)

    async def work():
        nodes = [make(home) for home in homes]
        results = await run_beside([make(home, byzantine(home, [attack], ["node3"]).tamper)], nodes)
        assert {(peer, kind.value) for node in nodes for peer, kind in node.faults.faults} == {(3, fault)}
        assert [results[0].aggregated[f"node{i}"] for i in range(3)] == [4] * 3

    uvloop.run(work())
    assert_one_certified_model(genesis, homes)
