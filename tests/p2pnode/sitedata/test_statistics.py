import math

import numpy as np
import pandas as pd
import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st

from p2pnode.sitedata.statistics import REPORT, Scaler, combine, doubts, report


def payloads(*reports):
    return [np.array([one], REPORT).tobytes() for one in reports]


@pytest.mark.long
@given(
    st.lists(st.tuples(st.floats(-1e3, 1e3), st.floats(0.01, 1e3)), min_size=3, max_size=5),
    st.lists(st.tuples(st.floats(), st.floats()), max_size=2),
)
@example([(1, 1)] * 3, [(math.nan, 0), (1e9, 1e9)])
@example([(1, 1)] * 3, [(1e9, 1e9)] * 2)
def test_two_liars_cannot_leave_the_honest_range(honest, lies):
    result = combine(payloads(*honest, *lies), 2)
    scaler = Scaler.of_result(result)
    distances = [math.hypot(mean - scaler.centre[0], spread) for mean, spread in honest]
    assert min(honest)[0] <= scaler.centre[0] <= max(honest)[0]
    assert min(distances) * (1 - 1e-12) <= scaler.scale[0] <= max(distances) * (1 + 1e-12)


LIES = st.tuples(st.floats(), st.floats()) | st.tuples(*[st.sampled_from([0, 1e-12, 1e-9, 1e-4, 1e9])] * 2)


@pytest.mark.long
@pytest.mark.parametrize("f", [1, 2])
@given(st.integers(0, 4), st.integers(1, 3), st.lists(LIES, min_size=2, max_size=2), st.sampled_from([0, 0.1]))
@example(2, 1, [(0, 1e-9)] * 2, 0)
@example(2, 1, [(1e-9, 0)] * 2, 0)
@example(0, 1, [(1e9, 1e9)] * 2, 0)
def test_indicator_stays_usable_however_many_sites_lack_it(f, constant, varying, lies, zero):
    honest = [(zero, 0)] * constant + [(zero + 0.5, 0.5)] * varying
    scaler = Scaler.of_result(combine(payloads(*honest, *lies[:f]), f))
    assert 0 <= scaler.centre[0] <= zero + 0.5
    assert 0.1 < scaler.scale[0] <= 1


@pytest.mark.parametrize("unit", [1e-6, 1e6])
@pytest.mark.parametrize("lie", [(0, 0), (0, 1e-12), (0, 1e12)])
def test_unit_of_most_sites_sets_the_scale_although_one_is_constant(unit, lie):
    scale = Scaler.of_result(combine(payloads((0, 0), (0, unit), (0, unit), lie), 1)).scale[0]
    assert 0.7 * unit < scale <= unit


def test_faint_noise_changes_no_scale_and_only_its_site_is_warned():
    zeros, noise = np.zeros(400), np.random.default_rng(0).normal(0, 1e-9, 400)
    sent = [report([one]) for one in (zeros, zeros, np.arange(400) % 2.0, noise)]
    result = combine(sent, 1)
    assert 1 <= Scaler.of_result(result)(np.ones((1, 1))).item() < 2
    assert [len(doubts(["scanner"], one, result, 1)) for one in sent] == [0, 0, 0, 1]


def test_scaler_bounds_the_harm_of_a_tiny_scale():
    scaler = Scaler((0.0,), (1e-9,))
    assert scaler(np.array([[1.0], [-1.0]])).tolist() == [[100], [-100]]


def test_site_whose_values_are_clipped_is_warned():
    sent = payloads((0, 0), (0, 0), (0, 0), (500, 300))
    assert ["clipped" in str(doubts(["dose"], one, combine(sent, 1), 1)) for one in sent] == [False] * 3 + [True]


def test_without_trimming_one_liar_decides():
    assert Scaler.of_result(combine(payloads((1, 1), (1, 1), (1e9, 1)), 0)).centre[0] > 1e8


def test_equally_large_sites_get_the_pooled_statistics():
    sites = np.random.default_rng(0).normal([[0], [5], [9]], 2, (3, 50))
    scaler = Scaler.of_result(combine([report([np.append(site, np.nan)]) for site in sites], 0))
    assert (*scaler.centre, *scaler.scale) == pytest.approx((sites.mean(), sites.std()))


def test_two_values_are_not_revealed_and_constants_are_not_magnified():
    sent = report([np.array([5.0, 6.0]), np.full(7, 0.1)])
    assert np.isnan(np.frombuffer(sent)[:2]).all()
    assert Scaler.of_result(combine([sent], 0)).scale == (1, 1)
    assert "fewer than 3 sites have values in 'a'," in doubts("ab", sent, combine([sent] * 4, 1), 1)[0]


def test_only_the_site_with_another_unit_is_warned():
    sent = payloads((170, 9), (175, 10), (1.7, 0.1))
    assert [len(doubts(["height"], one, combine(sent, 0), 0)) for one in sent] == [0, 0, 1]


@pytest.mark.parametrize("kind", [np.array, torch.tensor, pd.DataFrame])
def test_scaler_keeps_the_kind_of_its_features(kind):
    given = kind([[3.0, math.nan]])
    scaled = Scaler((1.0, 5.0), (2.0, 1.0))(given)
    assert (type(scaled), np.asarray(scaled).tolist()) == (type(given), [[1, 0]])
