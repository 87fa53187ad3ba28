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


def test_site_whose_report_is_limited_is_told_once():
    notes = []
    site = CommonCounts([400, 600], notes.append)
    result = site.combine([site.propose(), *map(report, ALIKE)], 1)
    site.apply(result)
    site.apply(result)
    (note,) = notes
    assert "600 samples of class 1" in note
    assert "--class-shares" in note
