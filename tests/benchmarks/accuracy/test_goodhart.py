import pytest

from benchmarks.accuracy.goodhart import count

pytestmark = pytest.mark.long


def test_normal_discrepancies_raise_few_false_alarms(bench):
    rows = [row for row in bench("goodhart") if row["discrepancy"].startswith("normal")]
    assert len(rows) == 3
    assert all(row["weak"] + row["strong"] <= 0.12 for row in rows)
    assert sum(row["weak"] + row["strong"] for row in rows) / len(rows) < 0.05
    assert all(row["healthy"] > 0.9 for row in rows if row["discrepancy"] != "normal, σ = 3")


def test_discrepancies_with_heavy_tails_are_found_in_many_pairs():
    shares = {row.discrepancy: row for row in count([10_000], draws=3)}
    assert shares["Laplace"].healthy == shares["Student, 3 degrees"].healthy == 0
    assert shares["Pareto, α = 1.5"].strong == 1
