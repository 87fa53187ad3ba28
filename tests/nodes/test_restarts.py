"""Stopped and crashed nodes resume where they were, and keep to what they signed."""

import asyncio
import json
import threading
import time
from functools import partial

import numpy as np
import pytest
import uvloop
from aiohttp import web
from safetensors.numpy import load_file

from p2pnode.arrays.vectors import digest_of
from p2pnode.config.genesis import Genesis
from p2pnode.config.recipe import RETAINED_STEPS_MIN
from p2pnode.node.runtime import build, worker
from p2pnode.node.runtime.startup import stores
from p2pnode.protocols.effects import Certificate, Proposal
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.effects import CommitModel
from p2pnode.storage.checkpoint import load_checkpoint, save_checkpoint
from p2pnode.storage.signer import DurableSigner
from tests.loopback import found_network, until
from tests.raising import raises
from tests.running_nodes import RUN_S, make, model, run_all, run_homes


def test_rounded_proposals_are_identical_after_a_restart(tmp_path):
    _, homes = found_network(tmp_path, 2, steps=6, recipe={"name": "dsgd", "wire": "bfloat16"})

    async def work():
        drivers = [make(home) for home in homes]
        runs = [asyncio.create_task(driver.run()) for driver in drivers]
        await until(lambda: drivers[0].core.engine.position.step >= 3, "a few steps")
        drivers[0].stop()
        await runs[0]
        kept = drivers[0].worker.proposals._outbox.kept()
        again = make(homes[0])
        assert {slot: vector.dtype for slot, vector in kept.items()} == dict.fromkeys(kept, np.uint16)
        assert again.worker.proposals.recover() == {slot: digest_of(vector) for slot, vector in kept.items()}
        results = await asyncio.wait_for(asyncio.gather(again.run(), runs[1]), RUN_S)
        assert all(result is not None for result in results)
        assert [driver._log.of("fault") for driver in (*drivers, again)] == [[], [], []]

    uvloop.run(work())


@pytest.mark.long
def test_restarted_node_without_its_stale_gradient_computes_a_new_one(tmp_path):
    _, homes = found_network(tmp_path, 5, 1, steps=20, recipe={"staleness": 1})

    async def work():
        others, first = [make(home) for home in homes[:4]], make(homes[4])
        runs = [asyncio.create_task(driver.run()) for driver in others]
        stopped = asyncio.create_task(first.run())
        await until(lambda: first.core.engine.position.step >= 5, "a few steps")
        first.stop()
        await stopped
        second = make(homes[4])
        results = await asyncio.wait_for(asyncio.gather(second.run(), *runs), RUN_S)
        assert [result.steps for result in results[1:]] == [20] * 4
        assert all(driver._log.of("fault") == [] for driver in (*others, first, second))

    uvloop.run(work())


@pytest.mark.long
def test_interrupted_run_gives_the_same_model_as_an_uninterrupted_one(tmp_path):
    """A single node computes the same model to the last bit, with or without stops."""
    _, (home,) = found_network(tmp_path / "whole", 1, steps=40, checkpoint_every=7)
    uvloop.run(run_homes([home]))
    wanted = model(home)

    _, (other,) = found_network(tmp_path / "pieces", 1, steps=40, checkpoint_every=7)

    async def work():
        steps = [0]
        while not other.result.exists():
            driver = make(other)
            assert driver.core.engine.position.step == steps[-1], "it begins where the last one ended"
            stop_at = steps[-1] + 3
            handle = driver.core.engine.protocol.handle

            def stopping(event, driver=driver, handle=handle, stop_at=stop_at):
                effects = handle(event)
                if any(isinstance(effect, CommitModel) and effect.step == stop_at for effect in effects):
                    driver.stop()
                return effects

            driver.core.engine.protocol.handle = stopping
            result = await asyncio.wait_for(driver.run(), RUN_S)
            steps.append(load_checkpoint(other.checkpoint, driver.core.party.network).step)
            assert result is None or steps[-1] == 40, "told to stop at the last step, it may or may not have measured"
        assert steps == sorted(steps)
        assert len(steps) > 10

    uvloop.run(work())
    assert model(other).tobytes() == wanted.tobytes()


@pytest.mark.long
def test_private_run_spends_nothing_twice_and_its_home_has_one_budget(tmp_path):
    training = {"task": "digits", "privacy": 4.0, "local_batch": 400}
    genesis, (home,) = found_network(tmp_path, 1, steps=12, training=training)

    async def work():
        driver = make(home)
        run = asyncio.create_task(driver.run())
        await until(lambda: driver.core.engine.position.step >= 5, "a few steps")
        driver.stop()
        assert await run is None
        began = home.privacy.read_bytes()
        again = make(home)
        step = again.core.engine.position.step
        budget = again.worker.trainer.private.budget
        assert budget.spent(step) <= again.status()["privacy"]["epsilon"] <= budget.spent(step + 1) < 4.0
        result = await asyncio.wait_for(again.run(), RUN_S)
        assert result.privacy == {"epsilon": budget.spent(12), "delta": 1e-5, "budget": 4.0}
        assert 0.99 * 4.0 <= result.privacy["epsilon"] <= 4.0
        assert load_file(home.checkpoint)["epsilon"] == pytest.approx(result.privacy["epsilon"])
        assert home.privacy.read_bytes() == began

    uvloop.run(work())
    genesis.model_copy(update={"seed": 1}).save(home.genesis)
    with raises("privacy.spent", match="privacy = 4: earlier runs"):
        make(home)


@pytest.mark.long
def test_stop_before_the_final_evaluation_loses_no_step(tmp_path):
    _, (home,) = found_network(tmp_path, 1, steps=5, checkpoint_every=0)

    async def work():
        driver = make(home)
        handle = driver.core.engine.protocol.handle

        def stopping(event):
            effects = handle(event)
            if driver.core.engine.finished:
                driver._finish = lambda: None  # what is cancelled in the worker's queue
                driver.stop()
            return effects

        driver.core.engine.protocol.handle = stopping
        assert await asyncio.wait_for(driver.run(), RUN_S) is None
        assert not home.result.exists()
        assert load_checkpoint(home.checkpoint, driver.core.party.network).step >= 4
        assert (await asyncio.wait_for(make(home).run(), RUN_S)).steps == 5

    uvloop.run(work())


def test_stop_saves_the_last_model_even_if_its_job_was_cancelled(tmp_path):
    _, (home,) = found_network(tmp_path, 1, steps=40, checkpoint_every=0)

    async def work():
        driver, cancelled = make(home), threading.Event()
        steps, threads = driver._drivers.all[1], driver._threads
        compute_, shut_down = steps.perform, threads._worker.shutdown

        def computing(action):
            if isinstance(getattr(action, "job", None), CommitModel) and action.job.step == 3:
                threads.in_worker(lambda: cancelled.wait(RUN_S))
                driver.stop()
            return compute_(action)

        def shutting_down(cancel_futures):
            shut_down(wait=False, cancel_futures=cancel_futures)
            cancelled.set()
            shut_down()

        steps.perform, threads._worker.shutdown = computing, shutting_down
        assert await asyncio.wait_for(driver.run(), RUN_S) is None
        assert driver._log.of("node stops") == [{"step": 4}]
        kept = load_checkpoint(home.checkpoint, driver.core.party.network)
        assert kept.step == 4
        assert kept.tensors["model"].tobytes() == steps._latest_model[1].tobytes()
        again = make(home)
        assert again.core.engine.position == Slot(4)
        assert again.worker.trainer.vector.numpy().tobytes() == kept.tensors["model"].tobytes()

    uvloop.run(work())


@pytest.mark.long
def test_home_serves_one_network_after_another(tmp_path):
    genesis, homes = found_network(tmp_path, 3, steps=4)
    first = uvloop.run(run_homes(homes))
    later = Genesis.checked({**genesis.model_dump(), "seed": 7}, "a later genesis")
    for home in homes:
        later.save(home.genesis)
    second = uvloop.run(run_homes(homes))
    assert [result.steps for result in (*first, *second)] == [4] * 6


def test_stop_during_a_slow_disk_write_loses_no_step(tmp_path, monkeypatch):
    class SlowDisk(DurableSigner):
        dirty = True

        def flush(self):
            if driver.core.engine.position.step == 4:
                loop.call_soon_threadsafe(driver.stop)
                time.sleep(0.2)  # a shutdown that does not wait would finish first
            super().flush()

    monkeypatch.setattr(stores, "DurableSigner", SlowDisk)
    _, (home,) = found_network(tmp_path, 1, steps=40, checkpoint_every=0)

    async def work():
        nonlocal driver, loop
        driver, loop = make(home), asyncio.get_running_loop()
        assert await asyncio.wait_for(driver.run(), RUN_S) is None
        assert driver._log.of("node stops") == [{"step": 4}]
        assert load_checkpoint(home.checkpoint, driver.core.party.network).step == 4

    driver = loop = None
    uvloop.run(work())


@pytest.mark.long
def test_stopped_final_evaluation_is_repeated_on_the_next_run(tmp_path):
    _, (home,) = found_network(tmp_path, 1, steps=3, checkpoint_every=0, evaluate_every=0)

    async def work():
        driver, begun = make(home), threading.Event()
        evaluate = driver.worker.trainer.evaluate

        def evaluating(limit=None, abort=lambda: False):
            begun.set()
            while not abort():
                time.sleep(0.001)
            return evaluate(1)

        driver.worker.trainer.evaluate = evaluating
        run = asyncio.create_task(driver.run())
        await until(begun.is_set, "the evaluation")
        driver.stop()
        assert await asyncio.wait_for(run, RUN_S) is None
        assert not home.result.exists()
        assert load_checkpoint(home.checkpoint, driver.core.party.network).step == 3
        result = await asyncio.wait_for(make(home).run(), RUN_S)
        assert (result.steps, json.loads(home.result.read_text())["accuracy"]) == (3, result.accuracy)

    uvloop.run(work())


@pytest.mark.long
def test_saved_model_is_not_written_again_at_the_end(tmp_path, monkeypatch):
    """Writing a large model takes seconds."""
    written = []

    def saving(path, network, checkpoint):
        written.append(checkpoint.step)
        save_checkpoint(path, network, checkpoint)

    monkeypatch.setattr(worker, "save_checkpoint", saving)
    _, (home, _) = found_network(tmp_path, 2, steps=40)

    async def work():
        for _ in range(2):
            driver = make(home)
            run = asyncio.create_task(driver.run())
            await until(lambda driver=driver: driver.status()["waiting_for"] == ["node1"], "the wait for the other")
            driver.stop()
            assert await run is None

    uvloop.run(work())
    assert written == [0]


@pytest.mark.long
def test_incomplete_http_request_does_not_delay_a_stop(tmp_path, monkeypatch):
    monkeypatch.setattr(web, "AppRunner", partial(web.AppRunner, lingering_time=10 * RUN_S))  # the wait for a body
    _, (home, _) = found_network(tmp_path, 2, steps=40)

    async def work():
        driver = make(home)
        run = asyncio.create_task(driver.run())
        await until(lambda: home.admin.exists() and home.admin.read_text().endswith("\n"), "the start")
        host, port = home.admin.read_text().strip().split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"GET /status HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n")
        assert b" 200 " in await reader.readuntil(b"\r\n\r\n")
        driver.stop()
        assert await asyncio.wait_for(run, RUN_S / 4) is None
        writer.close()

    uvloop.run(work())


@pytest.mark.long
def test_node_restarted_several_times_does_not_block_its_peers(tmp_path):
    """The others need its vector in each step, so new vectors must not wait behind old ones."""
    _, homes = found_network(tmp_path, 3, steps=12)

    async def work():
        others = [make(home) for home in homes[:2]]
        runs = [asyncio.create_task(driver.run()) for driver in others]
        for step in (3, 6, 9):
            driver = make(homes[2])
            run = asyncio.create_task(driver.run())
            await until(
                lambda step=step: all(other.core.engine.position.step >= step for other in others), "a few steps"
            )
            driver.stop()
            assert await run is None
        results = await run_all(make(homes[2]))
        assert results[0].aggregated.keys() == {"node0", "node1", "node2"}
        assert [(await run).steps for run in runs] == [12, 12]

    uvloop.run(work())


@pytest.mark.long
@pytest.mark.parametrize("retained", ["in memory", "on disk"])
def test_late_node_receives_retained_vectors_in_order(tmp_path, monkeypatch, retained):
    """A newer vector sent first would block the link, and the older ones behind it."""
    if retained == "on disk":
        monkeypatch.setattr(build, "_RETAINED_BYTES", 1)
    from_disk = []

    class WatchedVectors(build.VectorStore):
        def _from_disk(self, digest):
            vector = super()._from_disk(digest)
            if digest in self._on_disk:
                assert vector is not None, "the disk has all that is told again"
                from_disk.append(digest)
            return vector

    class SlowDisk(DurableSigner):
        dirty = True

        def flush(self):
            time.sleep(0.01)  # links come up meanwhile
            super().flush()

    monkeypatch.setattr(stores, "DurableSigner", SlowDisk)
    monkeypatch.setattr(build, "VectorStore", WatchedVectors)
    _, homes = found_network(tmp_path, 5, 1, steps=14)

    caught_up = threading.Event()

    def waits(train):
        return lambda step: (step < 8 or caught_up.wait()) and train(step)

    async def work():
        *early, late = [make(home) for home in homes]
        for driver in early:
            driver.worker.trainer.step = waits(driver.worker.trainer.step)
        runs = [asyncio.create_task(driver.run()) for driver in early]
        await until(lambda: early[0].core.engine.position.step >= 6, "a few steps")
        last = asyncio.create_task(run_all(late))
        await until(lambda: late.core.engine.position.step >= 7, "the late node has caught up")
        caught_up.set()
        results = await last
        if retained == "in memory":
            assert (results[0].steps, from_disk) == (14, [])
        else:
            assert RETAINED_STEPS_MIN <= results[0].steps < 14
            assert len(set(from_disk)) >= RETAINED_STEPS_MIN
        assert [(await run).steps for run in runs] == [14] * 4

    uvloop.run(work())


@pytest.mark.long
def test_finished_node_can_be_started_again_without_faults(tmp_path):
    _, homes = found_network(tmp_path, 5, 1, steps=4, shutdown_grace_s=0.5)
    uvloop.run(run_homes(homes))
    before = [model(home).tobytes() for home in homes]

    async def work():
        drivers = [make(home) for home in homes]
        results = await run_all(*drivers)
        assert [result.accuracy for result in results] == [
            json.loads(home.result.read_text())["accuracy"] for home in homes
        ]
        assert all(driver._log.of("fault") == [] for driver in drivers)

    uvloop.run(work())
    assert [model(home).tobytes() for home in homes] == before


def test_vector_signed_before_a_crash_is_sent_again_not_recomputed(tmp_path):
    """A new gradient could differ, and the signer would reject it."""
    _, (home,) = found_network(tmp_path, 1, steps=1)

    async def work():
        first = make(home)
        first._adopt = lambda step, digest: first.stop()  # it dies with its vector signed and nothing adopted
        await asyncio.wait_for(first.run(), RUN_S)
        signed = first.worker.proposals._outbox.get(Slot(0))
        home.checkpoint.unlink(missing_ok=True)
        second = make(home)
        healthy = second.worker.trainer.step
        second.worker.trainer.step = lambda t: healthy(t) * 1.5
        await asyncio.wait_for(second.run(), RUN_S)
        return signed

    signed = uvloop.run(work())
    assert model(home).tobytes() == signed.tobytes(), "alone, the model is one's own vector"


def test_crashed_node_resumes_in_its_last_step_with_the_same_proposals(tmp_path):
    """Without a checkpoint, and although training again gives other vectors."""
    _, homes = found_network(tmp_path, 5, 1, steps=30)
    said = [{}, {}]

    def overhear(driver, heard):
        send, sign = driver.mesh.broadcast, driver._signer.sign

        def sending(message, to=None):
            if isinstance(message, Proposal | Certificate) and message.origin == driver.mesh.me:
                heard.setdefault(message.slot, message.signed.header.digest)
                assert heard[message.slot] == message.signed.header.digest
            send(message, to)

        def signing(claim):
            signature = sign(claim)
            assert signature is not None, "it says nothing that it would have to take back"
            return signature

        driver.mesh.broadcast, driver._signer.sign = sending, signing

    async def work():
        others = [make(home) for home in homes[:4]]
        first = make(homes[4])
        overhear(first, said[0])
        first.worker.save_checkpoint = lambda: None
        runs = [asyncio.create_task(driver.run()) for driver in others]
        stopped = asyncio.create_task(first.run())
        await until(lambda: first.core.engine.position.step >= 5, "a few steps")
        first.stop()
        assert await stopped is None
        assert not homes[4].checkpoint.exists()
        kept = {slot: digest_of(vector) for slot, vector in first.worker.proposals._outbox.kept().items()}
        second = make(homes[4])
        assert second.core.engine.position == max(kept) >= Slot(4)
        overhear(second, said[1])
        healthy = second.worker.trainer.step
        second.worker.trainer.step = lambda t: healthy(t) * 1.5
        await asyncio.wait_for(asyncio.gather(second.run(), *runs), RUN_S)
        assert {slot: digest for slot, digest in said[1].items() if slot in kept} == kept
        again = said[0].keys() & said[1].keys()
        assert len(again) >= 1
        assert all(said[0][slot] == said[1][slot] for slot in again)
        assert all(driver._log.of("fault") == [] for driver in (*others, first, second))

    uvloop.run(work())
