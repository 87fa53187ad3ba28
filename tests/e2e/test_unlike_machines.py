"""One network runs on nodes whose processors have different features."""

import pytest

from tests.e2e.unlike_machines import NETWORKS, X86, faults, run_network
from tests.machines import needs_avx2

pytestmark = [pytest.mark.nightly, needs_avx2]

STEPS = 3


def test_nodes_with_different_cpu_features_start_alike_and_certify_one_model(tmp_path):
    outcomes = run_network(tmp_path, X86, NETWORKS["consensus"], STEPS, 300)
    assert [outcomes[name].processor for name in ("avx2", "sse")] == ["x86_64/AVX2", "x86_64/DEFAULT"]
    assert faults(outcomes, STEPS) == []
    assert outcomes["sse"].model is not None
