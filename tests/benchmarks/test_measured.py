"""Today's code repeats a stored result of each kind. If one fails, measure the runs of that kind again.

Many attacked runs are chaotic. These are not: other processors' rounding moves them by a fraction of the tolerance.
The ordinary sites need Fashion-MNIST. MoNNA's trials need MNIST and an hour each, so only their rules are compared.
"""

import json
from pathlib import Path
from statistics import fmean

import pytest

from benchmarks.attacks.worst_cases import LONG_RUNS
from benchmarks.quality import unusual
from benchmarks.quality.attacked import MASKED, Grid
from benchmarks.quality.lockstep import attacked_score
from benchmarks.quality.results import MEASURED, ROOT, Results
from p2pnode.aggregation.registry import ROTATED
from p2pnode.testbed.experiments.provenance import rule_for
from p2pnode.testbed.experiments.results import records_in

pytestmark = pytest.mark.long

FASHION = ROOT.parent / "shared" / "data" / "fashion-mnist"


@pytest.fixture(scope="module")
def short_runs():
    return Results(MEASURED / "under-attack.jsonl", read_only=True)


@pytest.mark.parametrize(
    ("recipe", "rule", "name", "seed", "tolerance"),
    [
        ("consensus", None, "alone", 7, 0.01),
        ("consensus", None, "pooled", 7, 0.01),
        ("consensus", None, "undefended ipm=10,sizes-zero", 7, 0.01),
        ("consensus", None, "default calm", 7, 0.01),
        ("trimmed", None, "default calm", 7, 0.01),
        ("trimmed", None, "dsgd calm", 7, 0.01),
        ("trimmed", ROTATED, "default climb", 0, 0.01),
        # This rounds at random, so one other bit changes all later roundings.
        ("trimmed", ROTATED, "chained calm", 7, 0.04),
    ],
)
def test_short_run(short_runs, recipe, rule, name, seed, tolerance):
    grid = Grid("table", recipe, 1, rounds=40, rule=rule)
    assert grid.train(name, Path(), seed).loss == pytest.approx(short_runs.get(grid.run(name, seed)).loss, tolerance)


def test_long_workload():
    """Masks round at random. With the arithmetic of other processors, this loss is between 0.52 and 0.58."""
    grid, name = Grid("long_adam", MASKED, 1, 600), "default poisoned-fl"
    stored, repeated = Results(LONG_RUNS, read_only=True).get(grid.run(name, 5)), grid.train(name, Path(), 5)
    assert repeated.score == pytest.approx(stored.score, rel=0.03)
    assert repeated.loss == pytest.approx(stored.loss, rel=0.3)


@pytest.mark.skipif(not FASHION.is_dir(), reason=f"the published MNIST files are not at {FASHION}")
@pytest.mark.parametrize("recipe", ["consensus", "trimmed"])
def test_ordinary_sites(recipe):
    grid, name = Grid("long_ordinary", recipe, 1, 300), "default huge"
    stored = Results(MEASURED / "ordinary-sites.jsonl", read_only=True).get(grid.run(name, 22))
    assert grid.train(name, FASHION.parent, 22).score == pytest.approx(stored.score, abs=0.01)


def test_unusual_site():
    stored = map(json.loads, (MEASURED / "unusual-sites.jsonl").read_text().splitlines())
    rows = {row["site"]: row for row in stored if row["rule"] == rule_for("consensus")}
    works = {seed: unusual._with_own_test(unusual._own_feature(Path(), seed)) for seed in (21, 22, 23)}
    score = fmean(attacked_score(work, seed, 1, (), weighs=True) for seed, work in works.items())
    assert 100 * score == pytest.approx(rows["own-feature"]["default"], abs=0.5)


def test_trials_of_monna_have_the_rules_of_today():
    file = MEASURED / "monna-mnist" / "results.jsonl"
    stored = {(one.trial["recipe"], one.rule) for one in records_in(file.read_bytes(), file)}
    assert stored == {(recipe, rule_for(recipe)) for recipe in ("monna", "dsgd")}
