"""Private scales fit their columns, and do not show whether one person is in the table."""

import math

import numpy as np
import pytest

from p2pnode.training.differential_privacy import scales
from p2pnode.training.differential_privacy.accountant import Spending, epsilon

NOISE = scales.scales_noise(1.0, 1e-5)


def test_scales_fit_columns_of_any_unit():
    normal = np.random.default_rng(0).normal(size=2000)
    columns = [54 + 9 * normal, normal, np.exp(12 + 0.6 * normal), -0.003 + 0.0004 * normal, 1.0 * (normal > 0)]
    *found, empty = scales.noisy_scales([*columns, normal * np.nan], np.ones(2000), NOISE, bytes(32))
    for column, (centre, scale) in zip(columns, found, strict=True):
        assert abs(centre - column.mean()) < 0.5 * column.std()
        assert 0.5 < scale / column.std() < 2
    assert empty is None


@pytest.mark.parametrize("rows", [1, 200])
def test_scales_do_not_tell_whether_a_person_with_extreme_rows_is_there(rows):
    draw, draws = np.random.default_rng(0), 150
    usual = np.rint(draw.lognormal(4.8, 0.6, 300))
    tables = (usual, np.ones(300)), (np.append(usual, [40000] * rows), np.append(np.ones(300), [1 / rows] * rows))
    without, within = (
        np.array([scales.noisy_scales([cells], weights, NOISE, draw.bytes(32))[0].scale for _ in range(draws)])
        for cells, weights in tables
    )
    bound = math.exp(epsilon([Spending(1.0, NOISE, 1)], 1e-5))
    for limit in np.quantile(np.append(without, within), [0.3, 0.5, 0.7]):
        assert 1 / bound < (within > limit).mean() / (without > limit).mean() < bound


def test_histograms_together_have_the_noise_that_the_ledger_counts(monkeypatch):
    seen = []
    monkeypatch.setattr(scales, "normals", lambda _stream, _begin, count: np.ones(count))
    monkeypatch.setattr(scales, "_filled", lambda counts, _: seen.append(counts.min()) or counts - counts.min())
    scales.noisy_scales([np.full(9, 50.0)] * 3, np.ones(9), 1000.0, bytes(32))
    assert sum(deviation**-2 for deviation in seen) == pytest.approx(1000.0**-2, rel=1e-3)
