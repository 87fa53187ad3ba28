import pytest

from benchmarks.speed import scale
from benchmarks.speed.scale import QUICK_POINTS, Point

pytestmark = pytest.mark.long


STEPS = 31

IN_FLIGHT = 2 / (STEPS - 1)
"""The count begins and ends with a step. At each end, at most one step's messages are still on their way."""


@pytest.mark.nightly
def test_cost_of_a_real_node_matches_the_formulas(bench, monkeypatch):
    """The bounds hold for any order of arrivals. The simulator checks the formulas exactly, in `test_cost.py`."""
    monkeypatch.setitem(scale.STEPS, scale.QUICK_D, STEPS)
    rows = bench("scale")
    assert [(row["broadcast"], row["n"], row["d"]) for row in rows] == [
        (point.broadcast, point.n, point.d) for point in QUICK_POINTS
    ]
    for row in rows:
        n, f = row["n"], row["f"]
        for way in ("sent", "received"):
            assert row[f"messages_{way}"] == pytest.approx(row["messages_by_formula"], rel=IN_FLIGHT)
            assert row[f"bytes_{way}"] == pytest.approx(row["bytes_by_formula"], rel=IN_FLIGHT)
        echoes = row["broadcast"] == "signed-echo"
        assert row["signed"] == pytest.approx(n if echoes else 1, rel=IN_FLIGHT), "a header, and echoes"
        quorum = (n + f) // 2 + 1
        # A peer's certificate may hold the node's own echo, which needs no check.
        least, most = (n - 1 + echoes * (quorum - 1 + (n - 1) * (quorum - known)) for known in (2, 1))
        assert least * (1 - IN_FLIGHT) <= row["checked"] <= most * (1 + IN_FLIGHT)
        assert row["seconds"] > 0
        assert row["peak_mib"] is None or 0 < row["above_idle_mib"] < row["own_mib"] < row["peak_mib"]


def test_a_network_that_exceeds_the_memory_is_skipped_with_the_reason(monkeypatch):
    monkeypatch.setattr(scale, "available", lambda: 2**30)
    [row] = scale.measure([Point("signed-echo", 32, 10**8)])
    assert row.bytes_sent is None
    assert row.note.startswith("needs 38.9 GiB of memory, 1.0 are free")
