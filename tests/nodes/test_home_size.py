"""A home of `consensus` stays within its bytes, and `plan` knows the peak of a home that has rounds."""

from dataclasses import replace

import pytest
import uvloop
from torch import nn

from p2pnode.config.genesis import Genesis
from p2pnode.config.recipe import build_recipe
from p2pnode.node.runtime import worker
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.rounds import sequence
from p2pnode.protocols.rounds.transfers import retention
from p2pnode.storage import round_log
from p2pnode.testbed.planning.footprint import folded_bytes, footprint
from p2pnode.updates.payload import UpdateFormat
from tests.loopback import PATIENCE_S
from tests.loops import Loop, homes_for, results, started
from tests.nodes.test_rounds import assert_one_certified_model, consensus, run_beside
from tests.p2pnode.node.rounds.certified.test_closing import certifying
from tests.running_nodes import make

pytestmark = pytest.mark.long


def peaks(monkeypatch, home, measure):
    """Receives `measure(bytes beside the files)` after each write to this home's log, and at each checkpoint."""
    found = []

    def flush(log, true=round_log.RoundLog.flush):
        true(log)
        if log.path == home.rounds:
            found.append(measure(0))

    def save(path, *arguments, true=worker.save_checkpoint):
        if path == home.checkpoint and path.exists():
            found.append(measure(path.stat().st_size))
        true(path, *arguments)

    monkeypatch.setattr(round_log.RoundLog, "flush", flush)
    monkeypatch.setattr(worker, "save_checkpoint", save)
    return found


def bytes_in(folder, pattern="*"):
    """Returns the size of the files, where a file with two names counts once."""
    while True:
        try:
            sizes = {one.st_ino: one.st_size for one in (f.stat() for f in folder.rglob(pattern) if f.is_file())}
            return sum(sizes.values())
        except FileNotFoundError:
            continue


def test_small_model_keeps_the_24_rounds_that_plan_counts(tmp_path, monkeypatch):
    model = nn.Sequential(nn.Linear(4, 2000), nn.Tanh(), nn.Linear(2000, 1, bias=False))
    model[2].weight.data.zero_()
    (home,) = homes_for(model, tmp_path, rounds=45, local_steps=1, codec="float32")
    found, loop = peaks(monkeypatch, home, lambda _: bytes_in(home.rounds, "0*")), Loop(model)
    loop.optimizer.param_groups[0]["lr"] = 1e-4
    loop.run(home)
    assert 23 < max(found) / UpdateFormat("float32", 12000).nbytes < 25


@pytest.mark.parametrize(("codec", "rounds"), [("int8", 8), ("float32", 4)])
def test_large_model_stays_within_twelve_times_its_bytes_as_planned(tmp_path, monkeypatch, codec, rounds):
    monkeypatch.setattr(retention, "HOME_SPARE_BYTES", 0)  # so a model of 1 MiB is a large one
    model = nn.Linear(4, 1)
    model.more = nn.Parameter(model.weight.new_zeros(2**18))
    homes = homes_for(model, tmp_path, 5, 1, rounds=rounds, local_steps=1, codec=codec, outer_momentum=0.9)
    found = peaks(monkeypatch, homes[0], lambda beside: bytes_in(homes[0].path) + beside)
    results([started(Loop(model, seed).run, home) for seed, home in enumerate(homes)])
    recipe = Genesis.load(homes[0].genesis).resolved_recipe
    planned = footprint(recipe, 5, rounds, 2**18, homes[0].start.stat().st_size)
    assert max(found) <= 12 * 2**20 + 2 * folded_bytes(2**18, 5)  # Each checkpoint has the judge.
    assert planned.disk_peak_bytes == pytest.approx(max(found), rel=0.1)


def test_plan_counts_the_closing_round_of_trimmed(tmp_path, monkeypatch):
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1))  # The log would store equal updates only once.
    model.more = nn.Parameter(model[1].weight.new_zeros(2**18))
    homes = homes_for(model, tmp_path, 3, rounds=4, name="trimmed", local_steps=1)
    recipe = certifying(homes).resolved_recipe
    found = peaks(monkeypatch, homes[0], lambda beside: bytes_in(homes[0].path) + beside)
    results([started(Loop(model, seed).run, home) for seed, home in enumerate(homes)])
    planned = footprint(recipe, 3, 4, 2**18, homes[0].start.stat().st_size, closing=3)
    assert planned.disk_bytes == pytest.approx(bytes_in(homes[0].path), rel=0.1)
    assert planned.disk_peak_bytes >= max(found)


def test_late_member_catches_up_with_peers_that_have_dropped_its_round(tmp_path, monkeypatch):
    monkeypatch.setattr(round_log, "SHARED_BYTES_MAX", 0)
    monkeypatch.setattr(sequence, "STUCK_S", 0.1)
    genesis, homes = consensus(tmp_path, 4, 1, 1, patience=0.01, rounds_bytes_max=0, shutdown_grace_s=PATIENCE_S)

    async def work():
        peers = [make(home) for home in homes[1:]]
        await run_beside([], peers)
        peers = [make(home) for home in homes[1:]]
        for peer in peers:
            peer.worker.replica.plan = replace(peer.worker.replica.plan, log_bytes=-(2**30))  # no spare room either
        await run_beside(peers, [late := make(homes[0])])
        assert late._log.of("state fetched")

    uvloop.run(work())
    assert [len(list(home.rounds.iterdir())) for home in homes[1:]] == [1] * 3
    assert_one_certified_model(genesis, homes)


@pytest.mark.parametrize(
    ("codec", "moments", "nodes", "models"),
    [
        *((codec, 0, 5, 12) for codec in ("int2", "int8", "float32")),
        *((codec, 2, 5, 12) for codec in ("int2", "int8")),
        ("float32", 2, 5, 15),
        ("int4", 0, 46, 12),
        ("int4", 0, 128, 23),
    ],
)
def test_billion_parameters_need_more_than_twelve_models_only_for_a_single_round(codec, moments, nodes, models):
    recipe, model = build_recipe("consensus", Committee(nodes, 1), codec=codec), 4 * 10**9
    peak = footprint(recipe, nodes, 100, 10**9, model, moments * model or None).disk_peak_bytes
    assert peak <= models * model + 2 * folded_bytes(10**9, nodes) + 2**20
