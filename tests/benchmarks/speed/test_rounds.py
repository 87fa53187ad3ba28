import pytest

from benchmarks.speed import rounds
from benchmarks.speed.rounds import CHANNELS_LAST, DDP, DEFAULT_LAYOUT, LAYOUTS, PLAIN, Network
from p2pnode.node.runtime.event_loop import PHASES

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
