"""Each network is judged by the worst attack that it has met, and ByzFL by its best rule at its best rate."""

import json
import math
import random
import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from benchmarks.headline import command, measurement
from benchmarks.headline.byzfl_grid import RATES, RULES, ByzflGrid, most_robust, tuned
from benchmarks.headline.measurement import Measurement
from benchmarks.headline.table import ALONE, MARK, OURS, SERVER, STORED, rows
from benchmarks.quality import attacked
from benchmarks.quality.attacked import Grid
from benchmarks.quality.results import ROOT, Result, Results
from benchmarks.support import byzfl_library
from p2pnode.errors import ConfigError

pytestmark = pytest.mark.long

FASHION = ROOT.parent / "shared" / "data" / "fashion-mnist"

NOT_FOR_REAL_NODES = "sink"

FOUND = {"consensus": NOT_FOR_REAL_NODES, "trimmed": "rotated=alie", "ByzFL": "ipm=4"}

WEAKNESSES = {
    ("consensus", f"default {NOT_FOR_REAL_NODES}"): 0.5,
    ("consensus", "default ipm=4"): 0.6,
    ("consensus", "real ipm=4"): 0.65,
    ("trimmed", "default rotated=alie"): 0.5,
    ("trimmed", "default ipm=4"): 0.4,
    ("Krum", "default ipm=4"): 0.1,
    ("Median", "default ipm=4"): 0.72,
}


@pytest.fixture
def measure(monkeypatch, tmp_path):
    """Replaces each training by a score. Krum is best without an attack, and the rate 0.003 always is."""
    trained = []

    def train(grid, name, _data, _seed):
        trained.append((grid, name))
        network, rate = (grid.aggregator, grid.lr) if isinstance(grid, ByzflGrid) else (grid.recipe, 0.003)
        score = WEAKNESSES.get((network, name), {"Krum": 0.8, "Median": 0.75}.get(network, 0.7))
        return Result(score - abs(math.log(rate / 0.003)) / 100, loss=2.0)

    def on_real_nodes(grid, _network, attack, data, seed):
        return replace(train(grid, f"real {attack}", data, seed), attack=attack)

    def victim(grid, *_, **__):
        name = "ByzFL" if isinstance(grid, ByzflGrid) else grid.recipe
        return SimpleNamespace(name=name, runs=NOT_FOR_REAL_NODES.__ne__)

    for kind in (Grid, ByzflGrid):
        monkeypatch.setattr(kind, "train", train)
        monkeypatch.setattr(kind, "victim", victim)
    monkeypatch.setattr(measurement, "on_real_nodes", on_real_nodes)
    monkeypatch.setattr(Grid, "work", lambda *_: None)
    monkeypatch.setattr(attacked, "search_finalists", lambda victim, *_: [FOUND[victim.name]])

    def run():
        trained.clear()
        known = Results(tmp_path / "runs.jsonl")
        Measurement(Path(), known, Results(tmp_path / "previews.jsonl")).complete()
        return {row.network: row for row in rows(known)}, [*trained]

    return run


def test_network_meets_the_worst_attack_on_another_if_it_can(measure):
    table, trained = measure()
    assert (table["trimmed"].attacks, table["trimmed"].attacked) == (["ipm=4"] * 3, pytest.approx(40))
    assert {grid for grid, name in trained if "rotated" in name} == {OURS[-1].grid}


def test_real_nodes_repeat_the_worst_attack_that_they_can_run(measure):
    row = measure()[0]["consensus, unbalanced"]
    assert (row.attacked, row.in_one_process, row.on_real_nodes) == pytest.approx((50, 60, 65))


def test_rule_of_byzfl_that_its_search_breaks_gives_way_to_the_next_at_its_best_rate(measure):
    assert measure()[0]["ByzFL: Median at 0.003"].attacked == pytest.approx(72)


def test_interrupted_measurement_is_refused_and_goes_on(measure, tmp_path):
    (table, trained), file = measure(), tmp_path / "runs.jsonl"
    file.write_text("".join(file.read_text().splitlines(keepends=True)[:-1]))
    with pytest.raises(ConfigError, match=r"lack a run of .*real default"):
        list(rows(Results(file)))
    again, repeated = measure()
    assert (again["trimmed"].on_real_nodes, repeated[-1]) == (table["trimmed"].on_real_nodes, trained[-1])


def test_command_without_data_prints_and_draws_the_figures_of_the_readme(tmp_path):
    modified = STORED.stat().st_mtime_ns
    done = CliRunner().invoke(command.app, f"headline --json --out {tmp_path}", catch_exceptions=False)
    assert STORED.stat().st_mtime_ns == modified, "a clone may be read-only"
    assert (tmp_path / "stored.png").read_bytes().startswith(b"\x89PNG")
    table = (ROOT / "README.md").read_text().split("<!-- measured: headline -->")[1].split("\n\n")[1]
    for row, line in zip(map(json.loads, done.stdout.splitlines()), table.splitlines()[2:], strict=True):
        figures = [row[cell] for cell in ("all_honest", "attacked", "on_real_nodes")]
        assert re.findall(r"(\d+) %", line) == [f"{one:.0f}" for one in figures if one and math.isfinite(one)]


def test_real_nodes_confirm_each_attacked_cell_and_joining_pays():
    table = {row.network: row for row in rows(Results(STORED, read_only=True))}
    for row in (table[network.name] for network in OURS):
        assert row.reached > 95
        assert row.on_real_nodes == pytest.approx(row.in_one_process, abs=5)
        assert table[ALONE].attacked < min(row.attacked, row.on_real_nodes) < table[MARK].attacked + 5


@pytest.mark.nightly
@pytest.mark.skipif(not FASHION.is_dir(), reason=f"the published MNIST files are not at {FASHION}")
def test_byzfl_averages_as_our_nodes_do_and_the_attackers_reach_its_rule():
    byzfl_library.install()
    average, defended = (replace(SERVER, rounds=300, aggregator=one) for one in ("Average", "NNM+TrMean"))
    runs = (average, "calm"), (average, "ascent"), (defended, "ascent")
    calm, mean, robust = (grid.train(f"default {attack}", FASHION.parent, 1).score for grid, attack in runs)
    ours = Grid(SERVER.workload, "trimmed", 1, 300, 1).train("dsgd calm", FASHION.parent, 1).score
    assert math.isnan(mean) or mean < robust
    assert robust < calm == pytest.approx(ours, abs=0.01)


@pytest.mark.parametrize("seed", range(10))
def test_most_robust_is_that_of_all_pairs(seed):
    draw = random.Random(seed)
    scores = {network: {attack: draw.random() for attack in "wxyz"} for network in "abcdef"}
    best = max(scores, key=lambda network: min(scores[network].values()))
    met = {network: {} for network in scores}
    leaders = [most_robust(met, attacks, lambda network, attack: scores[network][attack]) for attacks in ("yz", "wxyz")]
    assert leaders[-1] == best


@pytest.mark.parametrize("seed", range(10))
def test_tuned_network_beats_the_neighbouring_rates_and_all_rules_at_its_rate(seed):
    def score(grid, attack):
        return random.Random(f"{seed} {grid.name} {attack}").random()

    leader = tuned(SERVER, "xy", score)
    rivals = [replace(leader, lr=other) for other in RATES if 1 / 4 < other / leader.lr < 4]
    rivals += [replace(leader, aggregator=other) for other in RULES]
    assert leader == max(rivals, key=lambda grid: min(score(grid, attack) for attack in "xy"))
