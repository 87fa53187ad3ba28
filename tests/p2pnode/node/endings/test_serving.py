"""A finished home gives a late peer the model without the user's code, and changes none of its results."""

import asyncio
import json

import pytest
import uvloop

from p2pnode.config.identity.keys import no_passphrase
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.monitoring.log import events_in, open_log, read_log
from p2pnode.node.endings.record import read_record
from p2pnode.node.endings.serving import build_serving_node
from p2pnode.node.runtime.build import build_node
from p2pnode.outputs.status import StatusJson
from p2pnode.storage.checkpoint import load_checkpoint, save_checkpoint
from p2pnode.training.trainer import Trainer
from tests.loopback import PATIENCE_S, found_network, until
from tests.outputs import mismatches

ROUNDS = {"name": "consensus", "local_steps": 1, "patience": 0.05}
STEPS = {"name": "trimmed", "patience": 0.0}

NETWORKS = {
    "consensus": {"recipe": ROUNDS},
    "forgotten rounds": {"recipe": ROUNDS, "rounds_bytes_max": 1, "scoring": {"score_every": 1, "keep_best": True}},
    "masks": {"recipe": {**ROUNDS, "secure_aggregation": True}},
    "trimmed": {"recipe": STEPS},
    "codec": {"recipe": {**STEPS, "codec": "int4"}},
    "certified": {"recipe": {**STEPS, "patience": 0.05}, "scoring": {"certify": True}},
}


def node_of(home):
    return build_node(home, open_log(home.log, home.path.name))


def server_of(home, stays=True):
    log = open_log(home.log, home.path.name)
    return build_serving_node(home, NodeConfig.load(home.config), log, no_passphrase, stays=stays)


def results_of(home):
    files = home.result, home.checkpoint, home.model, home.model_certificate, home.history, home.tally
    return [file.read_bytes() for file in files if file.exists()], read_record(home)


def events_of(home):
    return [line["event"] for line in events_in(read_log(home.log))]


async def run_all(nodes):
    return await asyncio.wait_for(asyncio.gather(*(node.run() for node in nodes)), PATIENCE_S)


@pytest.mark.long
@pytest.mark.parametrize("name", NETWORKS)
def test_peer_that_missed_the_whole_run_gets_the_model_after_the_grace_time(tmp_path, monkeypatch, name):
    genesis, [*homes, late] = found_network(tmp_path, 5, 1, steps=6, shutdown_grace_s=0.3, **NETWORKS[name])

    async def work():
        first = await run_all(map(node_of, homes))
        before = [results_of(home) for home in homes]
        with monkeypatch.context() as without_task:
            without_task.delattr(Trainer, "__init__")
            servers = [server_of(home) for home in homes]
        serving = asyncio.ensure_future(run_all(servers))
        await until(lambda: serving.done() or all(one.core.done for one in servers))
        await asyncio.sleep(0.6)
        [result] = await run_all([node_of(late)])
        assert not serving.done()
        for server in servers:
            server.stop()
        await serving
        assert [results_of(home) for home in homes] == before
        assert result.loss == pytest.approx(first[0].loss, rel=0.02)

    uvloop.run(work())
    assert not {"fault", "late peers not served"} & {event for home in (*homes, late) for event in events_of(home)}
    if genesis.ends_certified:
        assert late.model.read_bytes() == homes[0].model.read_bytes()


@pytest.mark.parametrize("recipe", [ROUNDS, STEPS], ids=["consensus", "trimmed"])
@pytest.mark.parametrize("has_state", [True, False])
def test_dashboard_shows_the_stored_result_and_a_clock_that_runs(tmp_path, recipe, has_state):
    _, [home] = found_network(tmp_path, 1, steps=2, recipe=recipe)

    async def work():
        [result] = await run_all([node := node_of(home)])
        if not has_state:
            home.final_state.unlink()
        running = asyncio.ensure_future((server := server_of(home)).run())
        await until(lambda: running.done() or "node stays" in events_of(home))
        status = server.status()
        await until(lambda: server.status()["phase_seconds"] > status["phase_seconds"])
        assert mismatches(json.loads(json.dumps(status)), StatusJson) == []
        same = "step", "steps_taken", "phase", "finished", "run_state", "loss", "accuracy", "aggregated"
        assert [status[key] for key in same] == [node.status()[key] for key in same]
        assert server.history()["measured"][-1]["loss"] == pytest.approx(result.loss, rel=1e-3)
        server.stop()
        await running

    uvloop.run(work())
    assert ("late peers not served" not in events_of(home)) == has_state


def test_checkpoint_with_another_state_is_not_served(tmp_path):
    genesis, [home] = found_network(tmp_path, 1, steps=2, recipe=ROUNDS)
    uvloop.run(run_all(map(node_of, [home])))
    checkpoint = load_checkpoint(home.checkpoint, genesis.network)
    checkpoint.tensors["model"][0] += 1
    save_checkpoint(home.checkpoint, genesis.network, checkpoint)
    uvloop.run(run_all([server_of(home, stays=False)]))
    assert "late peers not served" in events_of(home)
