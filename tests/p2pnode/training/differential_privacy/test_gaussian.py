import blake3
import numpy as np
import pytest
from scipy import stats

from p2pnode.training.differential_privacy import gaussian
from p2pnode.training.differential_privacy.gaussian import normals

STREAM = blake3.blake3(b"noise", key=b"s" * 32)


def test_numbers_are_standard_normal_and_independent():
    drawn = normals(STREAM, 0, 2**18)
    assert drawn.dtype == np.float64
    assert stats.kstest(drawn, "norm").pvalue > 0.01
    for one, other in ((drawn[1:], drawn[:-1]), (np.sign(drawn), np.abs(drawn))):
        assert abs(np.corrcoef(one, other)[0, 1]) < 0.01


@pytest.mark.parametrize(("begin", "count"), [(0, 0), (0, 1), (3, 70), (99, 1)])
def test_number_depends_only_on_its_position(begin, count):
    assert np.array_equal(normals(STREAM, begin, count), normals(STREAM, 0, 100)[begin : begin + count])


def sizes(monkeypatch, draws, sign):
    """Of draws that are the probability in units of 2⁻¹²⁸."""
    chosen = np.array([(draw >> 64 << 1 | (sign > 0), draw % 2**64) for draw in draws], np.uint64).ravel()
    monkeypatch.setattr(gaussian, "words", lambda *_: chosen)
    return sign * normals(STREAM, 0, len(draws))


@pytest.mark.parametrize("sign", [-1, 1])
def test_both_tails_keep_their_relative_precision(monkeypatch, sign):
    random = np.random.default_rng(0)
    draws = [0, 2**127 - 1, *(int.from_bytes(random.bytes(16)) >> shift for shift in range(1, 128) for _ in range(8))]
    found = sizes(monkeypatch, draws, sign)
    np.testing.assert_allclose(stats.norm.sf(found), [(draw + 0.5) / 2**128 for draw in draws], rtol=2e-13)
    assert 13.1 < found[0] < 13.2


def test_numbers_are_dense_up_to_twelve_deviations(monkeypatch):
    draw = int(stats.norm.sf(12) * 2**128)
    further, nearer = sizes(monkeypatch, [draw, draw + 1], 1)
    assert nearer <= 12 <= further < nearer + 1e-6
