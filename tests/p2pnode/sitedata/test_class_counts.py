"""The common counts are exact among honest sites, and a liar cannot choose them where sites are alike."""

import numpy as np
import pytest

from p2pnode.sitedata.class_counts import CommonCounts, combine, report

ALIKE = [[980, 20], [976, 24], [983, 17], [979, 21]]


def agreed(payloads, f):
    site = CommonCounts([1], lambda _: None)
    site.apply(combine([report(one) if isinstance(one, list) else one for one in payloads], f))
    return site.shares()


def test_without_a_defence_the_counts_are_the_sum():
    assert agreed([[90000, 10], [0, 7, 3], [1]], 0) == (90001, 17, 3)


@pytest.mark.parametrize(
    "sites",
    [
        [*ALIKE, [982, 18]],
        [[1000], [1000], [1000], [1000], [900, 100]],
        [[990, 10], [5, 995], [0, 0, 1000], [0, 3, 0, 997], [500, 0, 0, 500]],
    ],
    ids=["alike", "one site has a class", "unlike"],
)
def test_honest_sites_of_one_size_count_in_full(sites):
    assert agreed(sites, 1) == agreed(sites, 0)


@pytest.mark.parametrize(
    "lie", [[0, 1000], [0, 2**32], [2**32, 0], [0], np.random.default_rng(0).bytes(len(report([])))]
)
def test_liar_moves_a_risk_of_two_percent_by_less_than_a_third(lie):
    healthy, ill = agreed([*ALIKE, lie], 1)[:2]
    assert ill / (healthy + ill) == pytest.approx(0.0205, rel=0.3)


@pytest.mark.parametrize(
    ("own", "others", "words"),
    [
        ([982, 18], [[982, 18], *ALIKE], None),
        ([982, 18], [[982, 18], *ALIKE[1:], [400, 600]], "report that 13.60% of all samples are of class 1"),
        ([3996, 4], [[3996, 4], *ALIKE], "report that 1.07% of all samples are of class 1"),
        ([400, 600], ALIKE, "this site has 600 samples of class 1"),
    ],
    ids=["alike", "an outlier", "a large site", "late"],
)
def test_site_is_told_once_if_the_counted_shares_are_not_the_reported_ones(own, others, words):
    notes = []
    site = CommonCounts(own, notes.append)
    for _ in range(2):
        site.apply(site.combine([*map(report, others)], 1))
    assert [words in note and "--class-shares" in note for note in notes] == [True] * bool(words)
