import pytest

from benchmarks.speed import scale
from benchmarks.speed.scale import QUICK_POINTS, Point


def test_cost_of_a_real_node_matches_the_formulas(bench):
    rows = bench("scale")
    assert [(row["broadcast"], row["n"], row["d"]) for row in rows] == [
        (point.broadcast, point.n, point.d) for point in QUICK_POINTS
    ]
    for row in rows:
        n, f = row["n"], row["f"]
        for way in ("sent", "received"):
            # Messages in flight when a step ends count for the next one, and late links cause repeats.
            assert row[f"messages_{way}"] == pytest.approx(row["messages_by_formula"], rel=0.4)
            assert row[f"bytes_{way}"] == pytest.approx(row["bytes_by_formula"], rel=0.4)
        echoes = row["broadcast"] == "signed-echo"
        assert row["signed"] == pytest.approx(n if echoes else 1, rel=0.2), "a header, and echoes"
        quorum = (n + f) // 2 + 1
        assert row["checked"] == pytest.approx(n - 1 + echoes * (quorum - 1 + (n - 1) * (quorum - 1.5)), rel=0.2)
        assert row["seconds"] > 0
        assert row["peak_mib"] is None or 0 < row["above_idle_mib"] < row["own_mib"] < row["peak_mib"]


def test_a_network_that_exceeds_the_memory_is_skipped_with_the_reason(monkeypatch):
    monkeypatch.setattr(scale, "available", lambda: 2**30)
    [row] = scale.measure([Point("signed-echo", 32, 10**8)])
    assert row.bytes_sent is None
    assert row.note.startswith("needs 38.9 GiB of memory, 1.0 are free")
