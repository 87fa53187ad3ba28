import json
from unittest.mock import MagicMock, create_autospec

import pytest

from benchmarks.speed import rounds
from benchmarks.speed.rounds import CHANNELS_LAST, DDP, DEFAULT_LAYOUT, LAYOUTS, PLAIN, Network
from benchmarks.support.ddp_baseline import Outcome
from p2pnode.node.runtime.event_loop import PHASES
from p2pnode.testbed.testnet.testnet import Testnet

pytestmark = pytest.mark.long


NETWORKS = (Network(PLAIN, 2), *(Network(DDP, 2, vectors="plain", layout=layout) for layout in LAYOUTS))


def test_compared_networks_have_equal_settings():
    assert {(network.n, network.local_steps, network.wire) for network in rounds.NETWORKS} == {(5, 1, "float32")}


def test_networks_and_torch_are_compared_with_plain_averaging(bench, monkeypatch, warm):
    monkeypatch.setattr(rounds, "NETWORKS", NETWORKS)
    rows = {(row["recipe"], row["vectors"], row["layout"]): row for row in bench("round", "--steps", "3")}
    assert list(rows) == [(network.recipe, network.vectors, network.layout) for network in NETWORKS]
    plain = rows[PLAIN, "tls", CHANNELS_LAST]
    assert plain["ratio_to_plain"] == rows[DDP, "plain", DEFAULT_LAYOUT]["ratio_to_ddp"] == 1
    assert rows[DDP, "plain", CHANNELS_LAST]["ratio_to_ddp_channels_last"] == 1
    for (recipe, *_), row in rows.items():
        assert row["task"] == "digits"
        assert row["gradients_per_second"] == pytest.approx(plain["gradients_per_second"] * row["ratio_to_plain"])
        assert set(row["phases"]) == (set() if recipe == DDP else {*PHASES, "waiting", "idle"} - {"evaluation"})
    assert plain["phases"]["signatures"] > 0


def test_time_on_non_iid_sites_needs_the_accuracy_and_torch_gets_the_same_settings(capsys, monkeypatch, tmp_path):
    monkeypatch.setattr(Testnet, "run", testnet := create_autospec(Testnet.run))
    monkeypatch.setattr(rounds, "run_ddp", torch := MagicMock(return_value=Outcome(2.0, 0.8)))
    for accuracy in (0.81, 0.79):
        testnet.return_value = {"accuracy_min": accuracy, "steps_per_second": 33.0}
        rounds.non_iid(tmp_path, as_json=True)
    assert [json.loads(row)["seconds"] for row in capsys.readouterr().out.splitlines()] == [3, 2, None, 2]
    genesis, (run,) = testnet.call_args.args[0].plan.draft(), torch.call_args.args
    assert genesis.resolved_recipe.rotates
    assert genesis.training.lr_cooldown
    assert all(getattr(run, name) == getattr(genesis.training, name) for name in ("lr", "momentum", "alpha"))
    assert (run.batch, run.seed, run.alpha, run.accuracy) == (genesis.training.local_batch, genesis.seed, 0.1, 0.8)
