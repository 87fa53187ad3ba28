import json
import sys

import pytest

from benchmarks.app import BenchFailed
from benchmarks.overhead import large_model
from benchmarks.overhead.large_model import Usage, processes
from p2pnode.testbed.planning.footprint import LIBRARY_BYTES

pytestmark = pytest.mark.long


def test_site_is_measured_beside_the_forecast(bench, warm):
    (row,) = bench("large-model", "--codec", "float32", "--lean-peers")
    assert row["parameters"] == 100 * 101
    assert 1 < row["sent_mb"] * 1e6 / (4 * row["parameters"]) < 1.5, "one update to one peer"
    assert row["added_models"] == pytest.approx(row["added_mb"] * 1e6 / (4 * row["parameters"]))
    assert row["planned_models"] * 4 * row["parameters"] == pytest.approx(LIBRARY_BYTES, rel=0.01)
    assert row["round_s"] > 0


def test_times_leave_out_the_first_round_and_are_means_of_the_processes(tmp_path):
    for name, scale in (("a", 1), ("b", 3)):
        marks = [[scale * at * part for part in (3, 2, 1)] for at in (0, 100, 101, 104)]
        (tmp_path / name).write_text(json.dumps({"marks": marks, "peak": 10 * scale}), encoding="utf-8")
    usage = Usage.of(tmp_path / "a", tmp_path / "b")
    assert usage == (12, 8, 4, 20)
    assert usage.beyond(Usage(1, 1, 1, 1)) == (12, 7, 3, 19)


@pytest.mark.parametrize(
    ("code", "limit_s", "said"),
    [("exit('no memory')", 60, "two ended with code 1:\nno memory"), ("", 0, "one still runs")],
)
def test_failed_or_stuck_process_ends_the_others(monkeypatch, code, limit_s, said):
    monkeypatch.setattr(large_model, "LIMIT_S", limit_s)
    with processes() as group:
        group.start("one", [sys.executable, "-c", "import signal; signal.pause()"])
        group.start("two", [sys.executable, "-c", code])
        with pytest.raises(BenchFailed, match=said):
            group.wait()
