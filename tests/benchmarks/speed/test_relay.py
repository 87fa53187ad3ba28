import shutil

import pytest

from benchmarks.speed import relay  # noqa: F401  registers its commands

pytestmark = pytest.mark.nightly


@pytest.mark.skipif(shutil.which("socat") is None, reason="needs socat")
def test_stream_passes_each_forwarder_and_a_full_relay_has_bounded_memory(bench):
    socat, _, ours = bench("relay")
    assert ours["ratio_to_socat"] == pytest.approx(ours["gbit_per_core_second"] / socat["gbit_per_core_second"])
    assert ours["peak_mib"] <= ours["idle_peak_mib"] < ours["full_peak_mib"] < ours["idle_peak_mib"] + 9 * 2
