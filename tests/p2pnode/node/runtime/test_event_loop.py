"""Complete nodes with real links, training and files, several in one process."""

import asyncio
import json
from collections import defaultdict
from unittest.mock import ANY, Mock, call

import aiohttp
import numpy as np
import pytest
import torch
import uvloop

from p2pnode.arrays.vectors import ARRAYS, digest_of, from_wire, to_wire, wire_bytes
from p2pnode.errors import LinkError, NonFinite
from p2pnode.network.mesh import Mesh
from p2pnode.node.events import PauseReading
from p2pnode.node.runtime import event_loop as runtime
from p2pnode.protocols.effects import Echo, Hello
from p2pnode.protocols.header import BFLOAT16, FLOAT16, INT8, Slot
from tests.loopback import found_network, until
from tests.running_nodes import RUN_S, make, model, run_all, run_homes


def spread(homes):
    models = [model(home) for home in homes]
    return max(float(np.linalg.norm(one - other) / np.linalg.norm(one)) for one in models for other in models)


@pytest.mark.parametrize(
    ("nodes", "f", "recipe"),
    [(2, 0, "dsgd"), (3, 0, "trimmed"), (5, 1, "trimmed"), (6, 1, "monna")],
    ids=["dsgd", "trimmed f=0", "trimmed f=1", "monna f=1"],
)
def test_network_finishes_and_its_models_agree(tmp_path, nodes, f, recipe):
    _, homes = found_network(tmp_path, nodes, f, steps=12, recipe={"name": recipe})

    async def work():
        drivers = [make(home) for home in homes]
        results = await run_all(*drivers)
        for driver, home, result in zip(drivers, homes, results, strict=True):
            assert (result.steps, result.name) == (12, home.path.name)
            assert f > 0 or result.accuracy > 0.5  # with f > 0, the order of arrivals decides which vectors count
            assert result.aggregated[result.name] == 12
            assert sum(result.aggregated.values()) >= 12 * (nodes - f)
            assert json.loads(home.result.read_text())["accuracy"] == result.accuracy
            assert driver._log.of("fault") == []
            assert not home.admin.exists()
        assert asyncio.all_tasks() == {asyncio.current_task()}

    uvloop.run(work())
    assert spread(homes) < (1e-6 if f == 0 else 0.2)


def test_mean_of_all_vectors_gives_identical_models(tmp_path):
    """With f = 0 all nodes aggregate the same vectors in the same order."""
    _, homes = found_network(tmp_path, 3, steps=5, recipe={"name": "dsgd"})
    uvloop.run(run_homes(homes))
    assert len({model(home).tobytes() for home in homes}) == 1


@pytest.mark.parametrize(
    ("wire", "dtype", "sub_rounds"), [("bfloat16", BFLOAT16, 1), ("float16", FLOAT16, 2), ("int8", INT8, 1)]
)
def test_short_numbers_are_aggregated_to_a_full_precision_model(tmp_path, wire, dtype, sub_rounds):
    """With two sub-rounds, the first aggregate is rounded when it is proposed."""
    _, homes = found_network(tmp_path, 3, steps=4, recipe={"sub_rounds": sub_rounds, "wire": wire})
    mixed, sent = {}, []

    def overhear(driver):
        mix, stream = driver.worker._local.mix, driver.mesh.stream

        def mixing(step, exchange, rows, own, members):
            assert own is not None
            mixed.setdefault((driver.mesh.me, step), []).append([row.tobytes() for row in rows])
            assert {row.dtype for row in rows} == {ARRAYS[dtype]}
            return mix(step, exchange, rows, own, members)

        def streaming(peer, slot, digest, vector, offset):
            assert digest == digest_of(vector)
            sent.append(vector.nbytes)
            stream(peer, slot, digest, vector, offset)

        driver.worker._local.mix, driver.mesh.stream = mixing, streaming

    async def work():
        drivers = [make(home) for home in homes]
        for driver in drivers:
            overhear(driver)
        return await run_all(*drivers)

    results = uvloop.run(work())
    assert mixed.keys() == {(me, step) for me in range(3) for step in range(4)}
    for step in range(4):
        assert mixed[0, step] == mixed[1, step] == mixed[2, step], "of each member the same bytes, its own for itself"
        assert len(mixed[0, step]) == sub_rounds
    nbytes = wire_bytes(4_810, dtype)
    assert set(sent) == {nbytes}
    assert sum(result.bytes_sent for result in results) < 1.25 * (3 * 2 * sub_rounds * 4) * nbytes
    for home in homes:
        assert np.array_equal(from_wire(to_wire(model(home), dtype, Slot(0))), model(home)) == (sub_rounds == 2)
    assert spread(homes) == 0


def test_values_beyond_the_wire_type_are_clipped_and_logged(tmp_path):
    """An infinite value would count as missing, and the others would wait for the vector."""
    _, homes = found_network(tmp_path, 3, steps=3, recipe={"name": "dsgd", "wire": "float16"})

    async def work():
        drivers = [make(home) for home in homes]
        drivers[1].worker.trainer.step = lambda t: torch.full((drivers[1].core.engine.vectors.length,), 1e6)
        results = await run_all(*drivers)
        assert [result.aggregated["node1"] for result in results] == [3, 3, 3]
        assert [said["step"] for said in drivers[1]._log.of("vector saturated")] == [0, 1, 2]
        assert "beyond 65504" in drivers[1]._log.of("vector saturated")[0]["reason"]
        assert all(driver._log.of("fault") == [] for driver in drivers)

    uvloop.run(work())


def test_stale_gradient_is_computed_while_the_node_waits_for_peers(tmp_path):
    """The node computes the gradient of the next step early, except after the last step."""
    _, homes = found_network(tmp_path, 2, steps=3, recipe={"name": "dsgd", "staleness": 1})

    async def work():
        first, late = make(homes[0]), make(homes[1])
        foreseen, foresee = [], first.worker.trainer.prefetch_gradient
        first.worker.trainer.prefetch_gradient = lambda t, at: (foreseen.append((t, at.numpy().copy())), foresee(t, at))
        run = asyncio.create_task(first.run())
        await until(lambda: foreseen, "the gradient of step 1")
        assert first.core.engine.position == Slot(0), "nobody is here to agree with"
        assert (foreseen[0][0], digest_of(foreseen[0][1])) == (
            1,
            digest_of(first.worker.proposals._outbox.get(Slot(0))),
        )
        results = await asyncio.wait_for(asyncio.gather(run, late.run()), RUN_S)
        assert [result.steps for result in results] == [3, 3]
        assert [t for t, _ in foreseen] == [1, 2]

    uvloop.run(work())


@pytest.fixture
def echoed(monkeypatch):
    """The signatures of sent echoes, by slot and signer."""
    echoed = defaultdict(list)

    class WatchedMesh(Mesh):
        def send(self, peer, message):
            if isinstance(message, Echo):
                echoed[message.slot, self.me].append(message.signature)
            super().send(peer, message)

    monkeypatch.setattr(runtime, "Mesh", WatchedMesh)
    return echoed


def test_echoes_of_a_quorum_share_one_signature(tmp_path, echoed, monkeypatch):
    monkeypatch.setattr("p2pnode.node.delays.FLOOR_S", 30.0)
    monkeypatch.setattr(
        "p2pnode.node.runtime.build._RETAINED_BYTES", 1
    )  # peers answer for no more steps than they must
    _, homes = found_network(tmp_path, 5, 0, steps=12)
    drivers = [make(home) for home in homes]
    uvloop.run(run_all(*drivers))
    for step in range(1, 12):
        for member in range(5):
            signatures = echoed[Slot(step), member]
            assert len(set(signatures)) == 1, (step, member)
            assert len(signatures[0]) == 64 + 32 * len(signatures)
    for driver in drivers:
        assert {slot.step for slot in driver.core.engine._batcher.known} <= set(
            range(driver.core.engine.protocol.progress.oldest_retained_step - 1, 12)
        )
        assert driver.core.engine.protocol.progress.oldest_retained_step > 1


def test_non_finite_gradient_only_discards_its_update(tmp_path):
    _, homes = found_network(tmp_path, 5, 1, steps=8)

    async def work():
        drivers = [make(home) for home in homes]
        healthy = drivers[2].worker.trainer.step

        def step(t):
            if t in (0, 3):
                raise NonFinite("boom")
            return healthy(t)

        drivers[2].worker.trainer.step = step
        results = await run_all(*drivers)
        assert [result.steps for result in results] == [8] * 5
        assert [said["step"] for said in drivers[2]._log.of("update discarded")] == [0, 3]
        assert all(driver._log.of("fault") == [] for driver in drivers)

    uvloop.run(work())


def test_internal_error_ends_the_run_and_is_raised(tmp_path):
    _, (home,) = found_network(tmp_path, 1)

    async def work():
        one = make(home)
        one.worker.trainer.step = lambda t: 1 / 0
        with pytest.raises(ZeroDivisionError):
            await asyncio.wait_for(one.run(), RUN_S)
        assert home.checkpoint.exists(), "the next run resumes from the model of the last step"

    uvloop.run(work())


def test_error_after_a_stop_is_raised(tmp_path):
    _, (home, _) = found_network(tmp_path, 2)

    async def fail():
        raise ZeroDivisionError

    async def work():
        one = make(home)
        running = asyncio.create_task(one.run())
        await until(home.admin.exists)
        async with one._batch:  # the shutdown waits for it
            one.stop()
            await asyncio.sleep(0)
            one._threads.spawn(fail())
            await until(lambda: one._threads.failure is not None)
        with pytest.raises(ZeroDivisionError):
            await running

    uvloop.run(work())


def test_stalled_network_is_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr(runtime, "_LOG_PROGRESS_EVERY_S", 0.01)
    _, (home, _) = found_network(tmp_path, 2)

    async def work():
        one = make(home)
        one._log = Mock()
        running = asyncio.create_task(one.run())
        stalled = call("no progress", reason=ANY, step=0, phase=ANY, waiting_for=["node1"])
        await until(lambda: stalled in one._log.warning.mock_calls)
        one.stop()
        await running

    uvloop.run(work())


def test_address_in_use_ends_the_run_and_releases_all_resources(tmp_path):
    genesis, homes = found_network(tmp_path, 2, steps=4)

    async def work():
        squatter = await asyncio.start_server(lambda r, w: w.close(), *genesis.members[0].address.split(":"))
        with pytest.raises(LinkError, match="change `listen`"):
            await asyncio.wait_for(make(homes[0]).run(), RUN_S)
        squatter.close()
        await squatter.wait_closed()
        assert not homes[0].admin.exists()
        assert [result.steps for result in await run_all(*(make(home) for home in homes))] == [4, 4]

    uvloop.run(work())


def test_network_learns_by_gradient_exchanges(tmp_path):
    """With f = 0, the order of arrivals changes nothing. `tests/simulation/test_learning.py` has f = 1."""
    _, homes = found_network(tmp_path, 3, steps=6, recipe={"name": "jungle-rb"})
    assert [result.accuracy for result in uvloop.run(run_homes(homes))] == pytest.approx([0.4] * 3, abs=0.02)


def test_gradient_exchanges_follow_the_recipe(tmp_path):
    _, homes = found_network(tmp_path, 4, 1, steps=6, recipe={"name": "jungle-rb"})

    async def work():
        drivers = [make(home) for home in homes]
        slots = [[] for _ in drivers]
        for driver, mixed in zip(drivers, slots, strict=True):
            driver.worker._aggregate = lambda gathered, rows, mix=driver.worker._aggregate, mixed=mixed: (
                mixed.append(gathered.slot) or mix(gathered, rows)
            )
        results = await run_all(*drivers)
        assert [result.steps for result in results] == [6] * 4
        assert all(driver._log.of("fault") == [] for driver in drivers)
        rounds = {0: (2, 2), 1: (2, 2), 2: (3, 2), 3: (3, 2), 4: (4, 2), 5: (4, 2)}
        wanted = [Slot(step, e, k) for step, counts in rounds.items() for e in (0, 1) for k in range(counts[e])]
        assert slots == [wanted] * 4

    uvloop.run(work())
    assert spread(homes) < 0.5


def test_non_finite_gradient_is_proposed_as_zero_and_non_finite_direction_skips_the_step(tmp_path):
    _, (home,) = found_network(tmp_path, 1, steps=3, recipe={"name": "jungle-rb"})

    async def work():
        driver = make(home)
        before = driver.worker.trainer.vector.numpy().copy()
        direction, descend, directions = driver.worker.trainer.direction, driver.worker.trainer.descend, []

        def broken_direction(step, at=None, **options):
            if step == 0:
                raise NonFinite("boom")
            return direction(step, at, **options)

        def broken_descend(step, along):
            directions.append(along.clone())
            if step == 1:
                raise NonFinite("boom")
            return descend(step, along)

        driver.worker.trainer.direction, driver.worker.trainer.descend = broken_direction, broken_descend
        models = []
        driver.worker._commit = lambda steps, vector, adopted=driver.worker._commit: (
            models.append(vector.copy()) or adopted(steps, vector)
        )
        await run_all(driver)
        assert not directions[0].any()
        assert directions[1].any()
        assert [said["step"] for said in driver._log.of("update discarded")] == [0, 1]
        assert models[0].tobytes() == models[1].tobytes() == before.tobytes()
        assert models[2].tobytes() != before.tobytes()

    uvloop.run(work())


def test_status_lists_the_peers_that_a_node_waits_for(tmp_path):
    _, homes = found_network(tmp_path, 3, steps=2)

    async def work():
        one, other = make(homes[0]), make(homes[1])
        runs = [asyncio.create_task(driver.run()) for driver in (one, other)]
        await until(lambda: one.status()["waiting_for"] == ["node2"], "the wait for the third")
        told = one.status()
        assert (told["step"], told["phase"], told["connected"]) == (0, "waiting", ["node1"])
        assert (told["accuracy"], told["finished"], told["faults"]) == (None, False, [])
        assert (told["waiting"]["received"], told["waiting"]["needed"]) == (2, 3)
        [missing] = told["waiting"]["missing"]
        assert (missing["peer"], missing["connected"], missing["missing_part"]) == ("node2", False, "announcement")
        assert json.loads(json.dumps(told)) == told
        assert one._status.not_ready_reason() == "2 of 3 members that are waited for are here"
        results = await run_all(make(homes[2]))
        assert results[0].steps == 2
        assert [(await run).steps for run in runs] == [2, 2]
        assert one.status()["finished"] is True
        assert one._status.not_ready_reason() is None
        assert one.status()["aggregated"] == {"node0": 2, "node1": 2, "node2": 2}
        links = one.status()["links"]
        assert [link.pop("peer") for link in links] == ["node1", "node2"]
        assert {(link.pop("wire_version"), link.pop("obstacle")) for link in links} <= {(9, None), (None, None)}
        for link in links:
            del link["receiving"], link["relay"], link["unlinked"], link["finished"]
            assert [link.pop(key) for key in ("was_linked", "was_banned", "refuses")] == [True, False, False]
        sent = sum(link["control_sent"] + link["bulk_sent"] for link in links)
        received = sum(link["control_received"] + link["bulk_received"] for link in links)
        assert (sent, received) == (one.status()["bytes_sent"], one.status()["bytes_received"])
        assert all(count > 0 for link in links for count in link.values())

    uvloop.run(work())


def test_result_includes_the_time_of_each_phase(tmp_path):
    _, homes = found_network(tmp_path, 3, steps=8, checkpoint_every=2)

    async def work():
        drivers = [make(home) for home in homes[:2]]
        runs = [asyncio.create_task(driver.run()) for driver in drivers]
        one = drivers[0]
        await until(lambda: one.status()["waiting_for"] == ["node2"], "the wait for the third")
        waited = one.status()["phases"]
        await until(lambda: one.status()["phases"]["waiting"] > waited["waiting"], "waiting is counted")
        await run_all(make(homes[2]))
        for driver, run in zip(drivers, runs, strict=True):
            result = await run
            assert set(result.phases) == {*runtime.PHASES, "idle", "waiting"}
            assert min(result.phases.values()) > 0
            # The clock was read before the phases, and is read again now: they add up to a time in between.
            assert result.seconds <= sum(result.phases.values()) + 1e-6
            assert sum(result.phases.values()) <= driver.status()["seconds"] + 1e-6
        told = json.loads(homes[0].result.read_text())
        assert told["phases"] == (await runs[0]).phases
        assert told["seconds"] <= one.status()["seconds"]

    uvloop.run(work())


def test_history_is_served_during_the_run_and_saved_in_the_home(tmp_path):
    _, homes = found_network(tmp_path, 3, steps=6, evaluate_every=2, monitoring_time_share=1.0)
    norms = {}

    def overhear(driver):
        mix = driver.worker._local.mix

        def mixing(step, exchange, rows, own, members):
            mixed, kept = mix(step, exchange, rows, own, members)
            norms[driver.mesh.me, step] = [float(np.linalg.norm(row - mixed)) for row in rows]
            return mixed, kept

        driver.worker._local.mix = mixing

    async def work():
        drivers = [make(home) for home in homes]
        for driver in drivers:
            overhear(driver)
        await run_all(*drivers)
        return [driver.history() for driver in drivers]

    for me, (home, told) in enumerate(zip(homes, uvloop.run(work()), strict=True)):
        assert told == json.loads(home.history.read_text())
        assert [step["step"] for step in told["steps"]] == list(range(6))
        assert [one["step"] for one in told["measured"]] == [2, 4, 6]
        assert told["evidence"] == []
        for step in told["steps"]:
            assert step["exchanges"][0]["distance"] == pytest.approx(norms[me, step["step"]], rel=0.15)
            assert step["loss"] > 0
            assert set(step["seconds"]) <= {*runtime.PHASES, "idle", "waiting"}
            assert step["seconds"]["monitoring"] > 0


def test_admin_server_accepts_only_its_own_and_configured_host_names(tmp_path):
    _, homes = found_network(tmp_path, 3, steps=3, allowed_hosts=["watched.example.org"])

    async def work():
        admin = make(homes[0])._admin
        await admin.start()
        try:
            async with aiohttp.ClientSession() as session:
                found = []
                for name in ("node0", "watched.example.org", "node1", "evil.example.org"):
                    async with session.get(f"http://{admin.address}/healthz", headers={"Host": name}) as answer:
                        found.append(answer.status)
                return found
        finally:
            await admin.stop()

    assert uvloop.run(work()) == [200, 200, 421, 421]


def test_history_without_vector_monitoring_has_the_other_values(tmp_path):
    _, homes = found_network(tmp_path, 3, steps=3, monitoring_time_share=0.0)

    async def work():
        drivers = [make(home) for home in homes]
        for driver in drivers:
            driver._history._look = None  # whoever calls it fails
        await run_all(*drivers)
        return [driver.history() for driver in drivers]

    for told in uvloop.run(work()):
        assert told["time_share"] == 0
        assert [step["step"] for step in told["steps"]] == [0, 1, 2]
        for step in told["steps"]:
            [view] = step["exchanges"]
            assert (view["looked"], set(view["distance"])) == (False, {None})
            assert step["loss"] > 0


def test_peer_is_paused_exactly_while_its_share_of_the_inbox_is_full_or_the_core_asks_for_it(tmp_path):
    _, (home, _) = found_network(tmp_path, 2)

    async def work():
        node, paused = make(home), {}
        node.mesh.pause = paused.__setitem__
        for congested in (False, True, False):
            node._perform(PauseReading(1, congested))
            for beyond in (-1, 0, 1, -1):
                for _ in range(runtime._UNREAD_MAX + beyond):
                    node.received(1, Hello(0))
                assert paused[1] == (congested or beyond >= 0)
                await node._process_batch()
                assert paused[1] == congested

    uvloop.run(work())
