"""Nodes that treat a small model as a large one end with the same bits."""

import pytest
import uvloop

from p2pnode.arrays import scratch
from p2pnode.node.rounds import payloads
from p2pnode.storage import cold_vectors, round_log
from p2pnode.storage.checkpoint import load_checkpoint
from tests.loopback import found_network
from tests.nodes.test_rounds import assert_one_certified_model
from tests.p2pnode.node.rounds.scores import test_scoreboard as scored
from tests.running_nodes import model, run_homes

pytestmark = pytest.mark.long


@pytest.fixture
def tmp_path(on_disk):
    return on_disk


@pytest.fixture
def enlarge(monkeypatch):
    def enlarge():
        for module in (round_log, payloads):
            monkeypatch.setattr(module, "LARGE_BYTES", 100)
        monkeypatch.setattr(cold_vectors, "COLD_BYTES_MIN", 1)
        monkeypatch.setattr(scratch, "PIECE_BYTES", 1024)

    return enlarge


@pytest.mark.parametrize("codec", ["int2", "float32"])
def test_files_change_no_bit_of_the_model(tmp_path, enlarge, codec):
    def trained(name):
        recipe = {"name": "consensus", "local_steps": 2, "patience": 30.0, "codec": codec}
        genesis, homes = found_network(tmp_path / name, 2, steps=4, recipe=recipe)
        uvloop.run(run_homes(homes))
        assert_one_certified_model(genesis, homes)
        return model(homes[0]).tobytes()

    small = trained("small")
    enlarge()
    assert trained("large") == small


def test_masked_updates_are_summed_from_the_log(tmp_path, enlarge):
    enlarge()
    recipe = {"name": "consensus", "local_steps": 1, "patience": 30.0, "secure_aggregation": True}
    genesis, homes = found_network(tmp_path, 3, steps=2, recipe=recipe)
    assert [list(result.aggregated.values()) for result in uvloop.run(run_homes(homes))] == [[2] * 3] * 3
    assert_one_certified_model(genesis, homes)


def test_best_model_and_residual_are_files_and_a_restart_maps_its_checkpoint(tmp_path, enlarge, monkeypatch):
    enlarge()
    (home,) = scored.homes_for(tmp_path, 1, 0, recipe={"outer_momentum": 0.9}, keep_best=True)
    worker, loaded = scored.make(home).worker, []
    scored.play([worker], until=8)
    worker.save()

    def load(*arguments):
        loaded.append(load_checkpoint(*arguments))
        return loaded[-1]

    monkeypatch.setattr("p2pnode.node.runtime.startup.stores.load_checkpoint", load)
    restarted = scored.make(home).worker
    assert scored.state(restarted).tobytes() == scored.state(worker).tobytes()
    assert restarted.scores.best.vector.any()
    mapped = [loaded[0].tensors[name] for name in ("model", "outer_momentum", "best_model")]
    assert not any(array.flags.writeable for array in mapped)
    assert not any(
        array.flags.owndata for array in (restarted.scores.best.vector, restarted.replica.update._feedback.residual)
    )
