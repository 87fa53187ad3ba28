"""Each network is judged by the worst attack that it has met, and ByzFL by its best rule."""

import json
import random
import re

import pytest
from typer.testing import CliRunner

from benchmarks.app import app
from benchmarks.headline import command, measurement
from benchmarks.headline.measurement import Measurement, most_robust
from benchmarks.headline.networks import ROOT, Setting
from benchmarks.headline.table import STORED, Row, rows
from benchmarks.quality.results import Result, Results
from p2pnode.errors import ConfigError
from p2pnode.testbed.attacks.aiming.worst import SEARCH_SEED

pytestmark = pytest.mark.long

FOUND = {"consensus": "ipm=2", "trimmed": "rotated=alie", "resam": "ipm=4"}

USUAL = {"ByzFL Krum": 0.8, "ByzFL Median": 0.75}

WEAKNESSES = {
    ("consensus", "ipm=2"): 0.6,
    ("trimmed", "rotated=alie"): 0.5,
    ("trimmed", "ipm=2"): 0.4,
    ("real trimmed", "ipm=2"): 0.45,
    ("longer trimmed", "ipm=2"): 0.3,
    ("longer consensus", "huge"): 0.2,
    ("ByzFL Krum", "ipm=4"): 0.1,
    ("ByzFL Median", "ipm=4"): 0.72,
}


class Scripted(Setting):
    def train(self, network, attack, seed):
        score = WEAKNESSES.get((network, attack), USUAL.get(network, 0.7))
        return Result(score / 2 if seed == SEARCH_SEED else score, reached=1.0, curve=[(1, 0.1), (2, score)])


@pytest.fixture
def measure(monkeypatch, tmp_path):
    monkeypatch.setattr(measurement, "victim_of", lambda trial: trial.recipe)
    monkeypatch.setattr(measurement, "finalists", lambda recipe, _: [FOUND[recipe]])

    def run():
        known, trained = Results(tmp_path / "headline.jsonl"), []
        Measurement(Scripted(None, "digits"), known, trained.append).complete()
        return {row.network: row for row in rows(known)}, trained

    return run


def test_network_meets_the_worst_attack_on_another_and_real_nodes_repeat_it(measure):
    table, trained = measure()
    row = table["trimmed"]
    assert (row.attack, row.fifth_attacks, row.on_real_nodes) == ("ipm=2", pytest.approx(40), pytest.approx(45))
    assert ("consensus", "rotated=alie") not in {(run.workload, run.column) for run in trained}


def test_longer_run_has_the_worse_of_the_found_and_the_steady_attack(measure):
    table, trained = measure()
    found = [(table[recipe].longer_attack, round(table[recipe].longer_run)) for recipe in ("consensus", "trimmed")]
    assert found == [("huge", 20), ("ipm=2", 30)]
    confirmed = {(run.workload, run.column) for run in trained if run.workload.startswith("longer real")}
    assert confirmed == {("longer real consensus", "huge"), ("longer real trimmed", "ipm=2")}


def test_rule_of_byzfl_that_its_search_breaks_gives_way_to_the_next(measure):
    assert measure()[0]["ByzFL Median"].fifth_attacks == pytest.approx(72)


def test_interrupted_measurement_is_refused_and_goes_on(measure, tmp_path):
    (table, trained), file = measure(), tmp_path / "headline.jsonl"
    file.write_text("".join(file.read_text().splitlines(keepends=True)[:-1]))
    with pytest.raises(ConfigError, match="lack a run of real trimmed"):
        list(rows(Results(file)))
    assert measure() == (table, trained[-1:])


def test_command_prints_and_draws_the_runs_of_its_folder(measure, monkeypatch, tmp_path):
    table, _ = measure()
    monkeypatch.setattr(command, "Setting", lambda _: Setting(None, "digits"))
    monkeypatch.setattr(command.byzfl_library, "install", lambda: None)
    done = CliRunner().invoke(app, f"headline --data-dir . --json --out {tmp_path}", catch_exceptions=False)
    assert [Row(**json.loads(line)) for line in done.stdout.splitlines()] == [*table.values()]
    assert (tmp_path / "headline.png").read_bytes().startswith(b"\x89PNG")


def test_command_without_data_prints_the_figures_of_the_readme(tmp_path):
    modified = STORED.stat().st_mtime_ns
    done = CliRunner().invoke(app, f"headline --json --out {tmp_path}", catch_exceptions=False)
    assert STORED.stat().st_mtime_ns == modified, "a clone may be read-only"
    printed = [json.loads(line) for line in done.stdout.splitlines()]
    table = (ROOT / "README.md").read_text().split("<!-- measured: headline -->")[1].split("\n\n")[1]
    for row, line in zip(printed, table.splitlines()[2:], strict=True):
        assert row.pop("reached") == (None if row["network"] == "alone" else 100)
        assert re.findall(r"(\d+) %", line) == [f"{one:.0f}" for one in row.values() if isinstance(one, float)]


@pytest.mark.parametrize("seed", range(10))
def test_most_robust_is_that_of_all_pairs(seed):
    draw = random.Random(seed)
    scores = {network: {attack: draw.random() for attack in "wxyz"} for network in "abcdef"}
    best = max(scores, key=lambda network: min(scores[network].values()))
    met = {network: {} for network in scores}
    leaders = [most_robust(met, attacks, lambda network, attack: scores[network][attack]) for attacks in ("yz", "wxyz")]
    assert leaders[-1] == best
