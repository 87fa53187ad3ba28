import pytest

from benchmarks.speed import monitoring
from benchmarks.speed.scale import Point

pytestmark = pytest.mark.long


def test_only_runs_with_statistics_count_for_their_share(monkeypatch):
    accounts = iter(
        {"tallies": [{"at": at} for at in (0.0, 1.0, 2.0 * step, 3.0 * step)], "phases": {"monitoring": observed}}
        for step, observed in [(1.1, 0.4), (1.0, 0.0)] * 2
    )
    shares = []

    async def play(point, steps, monitoring_time_share):
        assert steps == 200
        shares.append(monitoring_time_share)
        return next(accounts)

    monkeypatch.setattr(monitoring, "play", play)
    [row] = monitoring.measure([Point("signed-echo", 7, 10**5)], 2)
    assert shares == [monitoring.ON, 0.0] * 2
    assert (row.on_ms, row.off_ms) == (pytest.approx(1100), pytest.approx(1000))
    assert row.ratio == pytest.approx(1.1)
    assert row.observe_ms == pytest.approx(100)
    assert row.share == pytest.approx(0.1 / 1.1)
