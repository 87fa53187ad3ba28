"""ByzFL's attacks reach our rule, and its optimal ones rehearse without changing it."""

import json
import math

import pytest
import torch
from typer.testing import CliRunner

import p2pnode
from benchmarks.app import app
from benchmarks.headline import byzfl_attacks
from benchmarks.headline.byzfl_attacks import ABSENT, ATTACKS, MEAN, OURS, STORED, run_of, train
from benchmarks.headline.workload import Setting
from benchmarks.quality.results import Results
from benchmarks.support import byzfl_library
from p2pnode.errors import ConfigError
from tests.benchmarks.test_measured import FASHION

pytestmark = pytest.mark.long


def test_command_prints_a_row_for_each_attack():
    done = CliRunner().invoke(app, "byzfl-attacks --json", catch_exceptions=False)
    assert [json.loads(line)["attack"] for line in done.stdout.splitlines()] == [ABSENT, *ATTACKS]


def test_missing_run_is_refused():
    with pytest.raises(ConfigError, match="lack a run of Aggregator, seed 31, absent"):
        list(byzfl_attacks.rows(Results()))


def test_rehearsal_has_the_effect_of_a_vector_and_leaves_the_rule_as_it_was():
    draws = torch.randn(3, 5, 200, generator=torch.Generator().manual_seed(0)) + 1
    rule, twin, model = p2pnode.Aggregator(1, 9), p2pnode.Aggregator(1, 9), torch.full([200], 100.0)
    for each in (rule, twin):
        each(draws[0], model)
    honest = draws[1, :4]
    rehearse, mean = byzfl_attacks._rehearsal(rule, [*honest], model), honest.mean(0)
    assert torch.allclose(rehearse(torch.cat([honest, mean[None]])), mean, atol=1e-4)
    assert (rehearse(torch.cat([honest, -mean[None]])) - mean) @ mean < 0
    assert rule(draws[2], model).equal(twin(draws[2], model))


@pytest.mark.nightly
def test_list_has_all_attacks_of_byzfl_and_they_ruin_only_the_mean():
    byzfl_library.install()
    module = byzfl_library.imported("byzfl.attacks.attacks")
    classes = {name for name, one in vars(module).items() if getattr(one, "__module__", "") == module.__name__}
    assert classes == set(ATTACKS)
    work = Setting(None, "digits", 100).work(0)
    assert math.isnan(train(work, MEAN, "Optimal_InnerProductManipulation", 0).score)
    assert train(work, OURS, "Optimal_InnerProductManipulation", 0).score > 0.5


@pytest.mark.nightly
@pytest.mark.skipif(not FASHION.is_dir(), reason=f"the published MNIST files are not at {FASHION}")
def test_todays_code_repeats_a_stored_run():
    byzfl_library.install()
    work = Setting(FASHION, gradients=byzfl_attacks.GRADIENTS).work(31)
    stored = Results(STORED, read_only=True).get(run_of(OURS, "SignFlipping", 31))
    assert train(work, OURS, "SignFlipping", 31).score == pytest.approx(stored.score, abs=0.02)
