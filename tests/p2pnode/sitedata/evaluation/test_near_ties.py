"""Times that differ only by rounding errors are ties in the model, the estimates and the C-index, as they are in R."""

from dataclasses import replace

import numpy as np
import pytest

from benchmarks.estimates.in_process import results_of
from benchmarks.estimates.tables import outcome_of, table_of
from p2pnode.sitedata.evaluation.near_ties import merge_near_ties
from p2pnode.sitedata.tables.outcome_scores import scores_of


@pytest.mark.parametrize(
    ("times", "merged"),
    [
        ([2, 1.9999999999999929, 1], [1.9999999999999929, 1.9999999999999929, 1]),
        ([0.01, 0.01 + 1e-8, 0.01 + 3e-8], [0.01, 0.01, 0.01 + 3e-8]),
        ([1, 1 + 1e-8, 1 + 2e-8, 1 + 3e-8], [1, 1, 1, 1]),
        ([1, 1.001, 1.003, 4e5], [1, 1, 1.003, 4e5]),
        ([1, 1.001, *[1.003] * 50, 4e5], [1, 1, *[1.003] * 50, 4e5]),
        ([3, 3], [3, 3]),
        ([], []),
    ],
    ids=["earliest", "absolute", "chain", "share of the mean", "mean of distinct times", "one time", "no time"],
)
def test_times_are_merged_by_the_rule_of_r(times, merged):
    assert merge_near_ties(np.array(times, float)).tolist() == merged


def test_times_without_near_ties_keep_their_bits():
    times = np.random.default_rng(0).exponential(30, 1000).round(4)
    assert merge_near_ties(times).tobytes() == times.tobytes()


def test_differences_of_ages_give_the_results_of_whole_years():
    rng = np.random.default_rng(0)
    age, dose = rng.uniform(58, 66, 400).round(1), rng.normal(size=400)
    years, events = outcome_of("cox", dose, rng, 3)
    tied = table_of("years", "cox", np.arange(400) % 2, {"age": age, "dose": dose}, [years, events])
    split = replace(tied, rows=np.column_stack([age, dose, (age + years).round(1) - age, events]))
    assert len(np.unique(split.rows[:, 2])) > 3

    def results(table):
        found, scores = results_of(table), scores_of(table.schema, dose[:, None], table.rows[:, 2:])
        return found.model.coefficients(), found.terms, scores.values.tolist()

    assert results(split) == results(tied)
