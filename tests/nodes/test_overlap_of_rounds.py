"""Real nodes of `consensus` begin to overlap once their link is slow. The tests decide when it is."""

import asyncio

import pytest

from p2pnode.node.runtime import worker
from p2pnode.protocols.rounds.transfers.pace import DownloadSpeeds
from p2pnode.training.trainer import Trainer
from tests.loopback import found_network
from tests.running_nodes import model, run_homes

pytestmark = pytest.mark.long

RECIPE = {"name": "consensus", "local_steps": 10, "codec": "int2", "patience": 60}


@pytest.fixture
def allowed(monkeypatch):
    """Makes each measured transfer take a minute. It lists the steps that the trainers may take ahead."""
    steps, overlap, measured = [], Trainer.overlap, DownloadSpeeds.measured

    def noting(trainer, wanted):
        steps.extend([wanted.steps] if wanted else [])
        overlap(trainer, wanted)

    monkeypatch.setattr(Trainer, "overlap", noting)
    monkeypatch.setattr(DownloadSpeeds, "measured", lambda speeds, peer, nbytes, _: measured(speeds, peer, nbytes, 60))
    return steps


def test_sites_take_a_third_of_their_steps_ahead_and_certify_one_model(tmp_path, monkeypatch, allowed):
    monkeypatch.setattr(worker, "is_local", lambda _: False)
    _, homes = found_network(tmp_path, 4, 1, steps=8, recipe=RECIPE)
    ends = asyncio.run(run_homes(homes))
    assert allowed == [3] * 4
    assert all(end.certified and end.accuracy > 0.7 for end in ends)
    assert len({model(home).tobytes() for home in homes}) == 1


@pytest.mark.parametrize("case", ["one machine", "privacy", "large model", "two local steps", "fast link"])
def test_sites_wait_during_each_exchange_with(tmp_path, monkeypatch, allowed, case):
    options = {"recipe": RECIPE | {"local_steps": 2 if case == "two local steps" else 3}}
    if case != "one machine":
        monkeypatch.setattr(worker, "is_local", lambda _: False)
    if case == "privacy":
        options["training"] = {"task": "digits", "privacy": 8.0}
    if case == "large model":
        monkeypatch.setattr(worker, "_OVERLAPPED_PARAMETERS_MAX", 100)
    if case == "fast link":
        monkeypatch.setattr(DownloadSpeeds, "transfer_s", lambda *_: 0.04)
    _, homes = found_network(tmp_path, 2, steps=3, **options)
    assert [end.failure for end in asyncio.run(run_homes(homes))] == [None] * 2
    assert allowed == []
