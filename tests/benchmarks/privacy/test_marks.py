import pytest

from benchmarks.privacy import marks

pytestmark = pytest.mark.long


def test_sums_of_like_sites_have_no_mark_but_weighted_integers_would(bench, monkeypatch):
    kept = ("alike", "control: weights after rounding")
    monkeypatch.setattr(marks, "CASES", {name: marks.CASES[name] for name in kept})
    alike, weighted = bench("marks-in-sums")
    assert max(alike["by_divisors"], alike["by_sizes"]) < 32
    assert weighted["by_divisors"] == 80
