import json
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

from benchmarks.app import app
from benchmarks.quality import gap
from benchmarks.quality.results import Result, Results, Run
from p2pnode.errors import ConfigError

pytestmark = pytest.mark.long


OWN_WORDS = f"{Path(__file__).with_name('own_words.py')}:workload"


@pytest.fixture
def quality(tmp_path):
    """Runs the command with a folder that holds no data; returns its rows."""

    def run(*arguments):
        command = ["quality", "--json", f"--data-dir={tmp_path}", *arguments]
        return [
            json.loads(line) for line in CliRunner().invoke(app, command, catch_exceptions=False).stdout.splitlines()
        ]

    threads = torch.get_num_threads()
    yield run
    torch.set_num_threads(threads)


def results_of(**columns):
    """Each column has a result for the seeds from 0 on."""
    known = Results()
    for column, found in columns.items():
        for seed, result in enumerate(found):
            known.add(gap.run_of("mlp", seed, column), result if isinstance(result, Result) else Result(result))
    return known


@pytest.mark.nightly
def test_real_nodes_with_adam_close_most_of_the_gap_only_with_gradient_weighting(quality, warm):
    (row,) = quality(f"--workloads={OWN_WORDS}", "--seed=2", "--columns=alone,pooled,unweighted,default")
    assert row["alone"] < 0.25
    assert row["pooled"] > 0.95
    assert row["default_closes"] > 70
    assert row["unweighted_closes"] < 30, "the workload no longer needs weighting, and so guards nothing"
    assert row["same_bits"] is False


def test_share_is_the_mean_of_the_seeds_shares_also_for_losses():
    row = gap.summary("mlp", [0, 1], results_of(alone=[0.0, 9.0], pooled=[1.0, 5.0], default=[0.5, 5.0]))
    assert (row.alone, row.pooled, row.default, row.default_closes) == (4.5, 3.0, 2.75, 75.0)


def test_column_without_a_result_for_every_seed_is_empty():
    row = gap.summary("mlp", [0, 1], results_of(alone=[0.0, 0.0], pooled=[1.0], default=[0.5, 0.7]))
    assert (row.pooled, row.default, row.default_closes, row.same_bits) == (None, pytest.approx(0.6), None, None)


@pytest.mark.parametrize(("digests", "same"), [("ab", True), ("ac", False)])
def test_bits_are_the_same_only_if_they_are_with_every_seed(digests, same):
    known = results_of(unweighted=[Result(1, one) for one in "ab"], default=[Result(1, one) for one in digests])
    assert gap.summary("mlp", [0, 1], known).same_bits is same


def test_runs_in_the_file_of_results_are_not_repeated(quality, tmp_path):
    file = tmp_path / "results.jsonl"
    Results(file).add(Run("table", 2, "alone"), Result(99.0))
    (row,) = quality("--workloads=table", "--seed=2", "--columns=alone,pooled", f"--results={file}")
    assert row["alone"] == 99
    assert row["pooled"] == Results(file).get(Run("table", 2, "pooled")).score < 10
    assert len(file.read_text().splitlines()) == 2


@pytest.mark.parametrize(
    ("option", "said"),
    [("--workloads=rnn", "no such choice"), ("--columns=median", "no such choice"), ("--workloads=gpt", "is missing")],
)
def test_wrong_option_or_missing_data_is_refused(quality, option, said):
    with pytest.raises(ConfigError, match=said):
        quality(option)
