"""Each network is judged by the worst attack that it has met, and ByzFL by its best rule at its best rate."""

import json
import math
import random
import re
from itertools import product

import pytest
from typer.testing import CliRunner

from benchmarks.app import app
from benchmarks.headline import command, measurement
from benchmarks.headline.measurement import BYZFL_RULES, OUR_RATE, RATES, Measurement, most_robust, tuned
from benchmarks.headline.networks import (
    BYZFL,
    FALSE_LABELS,
    REAL,
    RECIPES,
    ROOT,
    SEEDS,
    Setting,
    byzfl_network,
    rule_and_rate,
)
from benchmarks.headline.table import STORED, Row, results_of, rows
from benchmarks.quality.results import Result, Results
from p2pnode.errors import ConfigError
from p2pnode.testbed.attacks.aiming.worst import SEARCH_SEED

pytestmark = pytest.mark.long

FOUND = {"consensus": "ipm=2", "trimmed": "rotated=alie"}

USUAL, BEST_RATE = {"Krum": 0.8, "Median": 0.75}, 0.003

WEAKNESSES = {
    ("consensus", "ipm=2"): 0.6,
    ("consensus", FALSE_LABELS): 0.55,
    ("trimmed", "rotated=alie"): 0.5,
    ("trimmed", "ipm=4"): 0.4,
    ("real trimmed", "ipm=4"): 0.45,
    ("real trimmed", FALSE_LABELS): 0.65,
    ("Krum", "ipm=4"): 0.1,
    ("Median", "ipm=4"): 0.72,
}


class Scripted(Setting):
    def victim(self, network):
        return network

    def train(self, network, attack, seed):
        name, rate = rule_and_rate(network) if network.startswith(BYZFL) else (network, BEST_RATE)
        score = WEAKNESSES.get((name, attack), USUAL.get(name, 0.7)) - abs(math.log(rate / BEST_RATE)) / 100
        halved = score / 2 if seed == SEARCH_SEED else score
        return Result(halved, reached=1.0, curve=[(1, 0.1), (2, score)], loss=1 - score)


@pytest.fixture
def measure(monkeypatch, tmp_path):
    def finalists(network, _harm, preview):
        preview("huge")
        return [FOUND.get(network, "ipm=4")]

    monkeypatch.setattr(measurement, "finalists", finalists)

    def run():
        known, trained = Results(tmp_path / "headline.jsonl"), []
        Measurement(Scripted(None, "digits"), known, trained.append).complete()
        return {row.network: row for row in rows(known)}, trained

    return run


def test_network_meets_the_worst_attack_on_another_and_real_nodes_repeat_it(measure):
    table, trained = measure()
    row = table["trimmed"]
    assert row.attack == "ipm=4"
    assert (row.fifth_attacks, row.fifth_attacks_loss, row.on_real_nodes) == pytest.approx((40, 0.6, 45))
    assert (row.real_all_honest, row.real_false_labels) == pytest.approx((70, 65))
    assert ("consensus", "rotated=alie") not in {(run.workload, run.column) for run in trained}


def test_false_labels_can_be_the_worst_attack(measure):
    row = measure()[0]["consensus"]
    assert (row.attack, row.fifth_attacks) == (FALSE_LABELS, pytest.approx(55))


def test_only_a_search_has_short_runs(measure):
    assert {(run.steps, run.seed) for run in measure()[1] if run.steps < 6000} == {(600, SEARCH_SEED)}


def test_rule_of_byzfl_that_its_search_breaks_gives_way_to_the_next_at_its_best_rate(measure):
    assert measure()[0][byzfl_network("Median", BEST_RATE)].fifth_attacks == pytest.approx(72)


def test_interrupted_measurement_is_refused_and_goes_on(measure, tmp_path):
    (table, trained), file = measure(), tmp_path / "headline.jsonl"
    file.write_text("".join(file.read_text().splitlines(keepends=True)[:-1]))
    with pytest.raises(ConfigError, match="lack a run of real trimmed"):
        list(rows(Results(file)))
    assert measure() == (table, trained[-1:])


def test_command_prints_and_draws_the_runs_of_its_folder(measure, monkeypatch, tmp_path):
    table, _ = measure()
    monkeypatch.setattr(command, "Setting", lambda _: Scripted(None, "digits"))
    monkeypatch.setattr(command.byzfl_library, "install", lambda: None)
    done = CliRunner().invoke(app, f"headline --data-dir . --json --out {tmp_path}", catch_exceptions=False)
    assert [Row(**json.loads(line)) for line in done.stdout.splitlines()] == [*table.values()]
    assert (tmp_path / "headline.png").read_bytes().startswith(b"\x89PNG")


def test_real_nodes_repeat_the_cells_without_a_search_within_five_points():
    known = Results(STORED, read_only=True)
    for recipe, attack in product(RECIPES, ("none", FALSE_LABELS)):
        (real,), (simulated,) = (results_of(known, network, attack, SEEDS[:1]) for network in (REAL + recipe, recipe))
        assert real.score == pytest.approx(simulated.score, abs=0.05)


def test_command_without_data_prints_the_figures_of_the_readme(tmp_path):
    modified = STORED.stat().st_mtime_ns
    done = CliRunner().invoke(app, f"headline --json --out {tmp_path}", catch_exceptions=False)
    assert STORED.stat().st_mtime_ns == modified, "a clone may be read-only"
    printed = [json.loads(line) for line in done.stdout.splitlines()]
    table = (ROOT / "README.md").read_text().split("<!-- measured: headline -->")[1].split("\n\n")[1]
    for row, line in zip(printed, table.splitlines()[2:], strict=True):
        assert row["on_real_nodes"] is None or row["reached"] > 95
        cells = [(row[one], row[f"{one}_loss"]) for one in command.CELLS]
        figures = [(percent, loss) for percent, loss in cells if loss is not None and math.isfinite(loss)]
        for (percent, loss), shown in zip(figures, re.findall(r"(\d+) % \((.+?)\)", line), strict=True):
            assert shown[0] == f"{percent:.0f}"
            assert float(shown[1]) == pytest.approx(loss, rel=0.5 if "e" in shown[1] else 0.05)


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
    def score(network, attack):
        return random.Random(f"{seed} {network} {attack}").random()

    leader = tuned({byzfl_network(BYZFL_RULES[0], OUR_RATE): {}}, "xy", score)
    rule, rate = rule_and_rate(leader)
    rivals = [byzfl_network(rule, other) for other in RATES if 1 / 4 < other / rate < 4]
    rivals += [byzfl_network(other, rate) for other in BYZFL_RULES]
    assert leader == max(rivals, key=lambda network: min(score(network, attack) for attack in "xy"))
