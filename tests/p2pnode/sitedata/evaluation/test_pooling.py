"""The summary of the sites' figures stays among the honest ones, and is the usual meta-analysis without liars."""

import json
import math
import random
from dataclasses import asdict

import numpy as np
import pytest
from scipy import stats
from scipy.special import expit, logit

from p2pnode.sitedata.evaluation.pooling import Figure, mean_change, pooled

CASES = 3000
ABSURD = (None, math.nan, math.inf, -math.inf, 0.0, -0.0, 1.0, -1.0, 5e-324, 1e-300, 1e-9, 1e99, -1e99, 1.7e308)


def cases():
    """Yields (measure, f, honest figures, false figures). Some honest sites are silent, or have no standard error."""
    for seed in range(CASES):
        rng = random.Random(seed)
        f, measure = rng.randint(1, 3), rng.choice(("AUC", "deviance", "F1"))
        liars = rng.randint(1, f)
        honest = [
            Figure(rng.uniform(0.6, 0.95), rng.choice((None, *[rng.uniform(0.01, 0.1)] * 9)), rng.randint(20, 2000))
            for _ in range(rng.randint(3 * f + 1, 3 * f + 4) - liars)
            if rng.random() > 0.1
        ]

        def lie(rng=rng):
            return rng.choice((rng.choice(ABSURD), rng.random(), 10 ** rng.uniform(-9, 0), rng.uniform(-9, 9)))

        false = [Figure(lie(), lie(), rng.choice((None, 0, -5, 1, 2**32 - 1))) for _ in range(liars)]
        yield measure, f, honest, false[:1] * liars if seed % 2 else false


def escapes(summarize):
    """Returns the number of cases that have a summary, and of those whose summary is beyond the honest values."""
    found = [
        (value, [one.value for one in honest])
        for measure, f, honest, false in cases()
        if (value := summarize(honest + false, measure, f).value) is not None
    ]
    return len(found), sum(not values or not min(values) <= value <= max(values) for value, values in found)


@pytest.mark.long
@pytest.mark.parametrize("summarize", [pooled, lambda figures, _, f: mean_change(figures, f)], ids=["pooled", "adds"])
def test_liars_move_a_summary_beyond_the_honest_values_only_without_the_defence(summarize):
    summaries, escaped = escapes(summarize)
    undefended = escapes(lambda figures, measure, _: summarize(figures, measure, 0))
    print(f"defended: {escaped} of {summaries}; undefended: {undefended[1]} of {undefended[0]}")
    assert (escaped, summaries > 0.9 * CASES, undefended[1] > 0.3 * CASES) == (0, True, True)


@pytest.mark.long
def test_ends_of_the_interval_stay_between_those_of_honest_sites_and_every_summary_is_json():
    for measure, f, honest, false in cases():
        summary = pooled(honest + false, measure, f)
        json.dumps([asdict(summary), asdict(pooled(honest + false, measure, 0))], allow_nan=False)
        if summary.interval is not None:
            ends = zip(*(one.interval(measure) or (-math.inf, math.inf) for one in honest), strict=True)
            assert all(min(all_) <= end <= max(all_) for end, all_ in zip(summary.interval, ends, strict=True))
            assert summary.interval[0] - 1e-12 <= summary.value <= summary.interval[1] + 1e-12


def test_too_few_figures_have_no_summary():
    figures = [Figure(0.8, 0.1), Figure(0.7, 0.1), Figure(math.nan), Figure(None)]
    for summary in (pooled(figures, "AUC", 1), mean_change(figures, 1)):
        assert (summary.value, summary.sites, summary.needed) == (None, 2, 3)
    assert pooled([], "AUC", 0).value is mean_change([], 0).value is None


def test_without_liars_the_summary_is_the_random_effects_estimate_of_the_textbooks():
    aucs, errors = np.array([0.91, 0.88, 0.72, 0.75]), np.array([0.017, 0.02, 0.09, 0.04])
    y, variances = logit(aucs), (errors / (aucs * (1 - aucs))) ** 2
    w = 1 / variances
    between = ((w * (y - (w * y).sum() / w.sum()) ** 2).sum() - 3) / (w.sum() - (w**2).sum() / w.sum())
    w = 1 / (variances + between)
    mean = (w * y).sum() / w.sum()
    half = stats.t.ppf(0.975, 3) * math.sqrt(max(1, (w * (y - mean) ** 2).sum() / 3) / w.sum())
    summary = pooled([Figure(*pair) for pair in zip(aucs, errors, strict=True)], "AUC", 0)
    assert (between > 0, summary.method) == (True, "random effects")
    assert (summary.value, *summary.interval) == pytest.approx(expit([mean, mean - half, mean + half]))


def test_without_liars_a_perfect_site_is_not_dropped_and_changes_count_by_samples():
    summary = pooled([Figure(1.0, 0.0), Figure(0.8, 0.05), Figure(0.9, 0.05)], "AUC", 0)
    assert (summary.method, summary.value, summary.interval[1]) == ("mean", pytest.approx(0.9), 1)
    assert mean_change([Figure(0.1, samples=30), Figure(0.5, samples=10)], 0).value == pytest.approx(0.2)
    assert mean_change([Figure(0.1, samples=30), Figure(0.5)], 0).value == pytest.approx(0.3)


def test_interval_of_a_small_brier_score_stays_above_zero():
    low, high = Figure(0.01, 0.008).interval("Brier score")
    assert 0 < low < 0.01 < high < 1
