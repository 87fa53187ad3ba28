from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from benchmarks.app import app
from benchmarks.attacks.flood import QUICK_FLOODS, VICTIM, FloodedTestnet, Period
from p2pnode.errors import ConfigError

pytestmark = pytest.mark.long


def test_honest_nodes_progress_during_a_flood(bench, warm):
    [row] = bench("flood", "--flood", QUICK_FLOODS[0])
    assert row["flood"] == QUICK_FLOODS[0]
    assert row["steps_per_second"] > 0
    assert row["megabytes_per_second"] > 0, "the flood reached the victim"
    assert row["victim_cores"] is None or -2 < row["victim_cores"] < 2
    assert row["banned"] is False, "valid messages are slowed down, and are no fault"


@pytest.mark.parametrize(("banned", "expected"), [(["node0"], True), (["node2"], False)])
def test_each_flood_is_compared_with_the_pauses_around_it(banned, expected):
    net = SimpleNamespace(
        _flood="a flood",
        _pauses=[Period(1.0, steps, 0.5) for steps in (90, 110, 50, 150)],
        _floods=[Period(2.0, steps, 0.6) for steps in (50, 60, 90)],  # 0.5, 0.75 and 0.9 of the pauses' means
        _bytes_sent=12 * 10**6,
        nodes={VICTIM: SimpleNamespace(latest={"banned": banned})},
    )
    row = FloodedTestnet.row(net)
    assert (row.steps_per_second, row.ratio, row.megabytes_per_second, row.banned) == (60, 0.75, 2, expected)
    assert row.victim_cores is None or row.victim_cores == pytest.approx(0.6 - 0.75 * 0.5)


def test_unknown_flood_is_refused():
    with pytest.raises(ConfigError, match=r"'sand': no such flood. Remedy: choose from tiny frames, "):
        CliRunner().invoke(app, ["flood", "--flood", "sand"], catch_exceptions=False)
