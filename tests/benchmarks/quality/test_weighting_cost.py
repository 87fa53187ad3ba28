import pytest

from benchmarks.quality import weighting_cost  # noqa: F401  registers its command

pytestmark = pytest.mark.nightly


def test_weighted_round_sends_the_sizes_beside_the_update(bench, warm):
    unweighted, weighted, added = bench("weighting-cost")
    sent = [row["sent_mb"] / row["model_mb"] for row in (unweighted, weighted)]
    assert 1 < sent[0] < sent[1] < 2.2, "one update in float32 to each of two peers, which a link may compress"
    assert added["sent_mb"] == pytest.approx(100 * (weighted["sent_mb"] / unweighted["sent_mb"] - 1))
    assert 0 < weighted["node_cpu_s"] < weighted["cpu_s"]
    assert weighted["round_peak_mb"] <= weighted["peak_mb"]
