import statistics

import pytest

from benchmarks.speed import link
from benchmarks.speed.link import BARE, LINK, PING, QUICK_REPEATS, QUICK_SIZES

pytestmark = pytest.mark.long


def test_vectors_cross_between_two_processes_with_tls_and_without(bench, monkeypatch):
    timed, time_of = {BARE: [], LINK: [], PING: []}, link._seconds

    async def recorded(act, command):
        timed[command].append(await time_of(act, command))
        return timed[command][-1]

    monkeypatch.setattr(link, "_seconds", recorded)
    rows = bench("link")
    assert [(row["tls"], row["bytes"]) for row in rows] == [
        (tls, size) for tls in (True, False) for size in QUICK_SIZES
    ]
    for number, row in enumerate(rows):
        bare, ours = (statistics.median(timed[way][number * QUICK_REPEATS :][:QUICK_REPEATS]) for way in (BARE, LINK))
        assert (row["seconds"], row["ratio_to_bare"]) == pytest.approx((ours, bare / ours))
        assert min(bare, ours) > row["bytes"] / 1e11, "no memory is that fast: the clock ran during the transfer"
        assert row["extra_memory_mib"] is None or row["extra_memory_mib"] < 32
        for state in ("idle", "bulk"):
            assert 0 < row[f"control_p50_{state}_ms"] <= row[f"control_p99_{state}_ms"]


def test_percentiles_are_in_milliseconds():
    assert link._percentiles_ms([number / 1000 for number in reversed(range(200))]) == pytest.approx((100, 198))
