import pytest

from benchmarks.speed.crypto import QUICK_SIZES
from p2pnode.protocols.committee import Committee

pytestmark = pytest.mark.long


def test_a_node_signs_and_checks_only_the_statements_that_the_protocol_needs(bench):
    rows = {(row["n"], row["what"]): row for row in bench("crypto")}
    for n in QUICK_SIZES:
        quorum = Committee(n, (n - 1) // 3).echo_quorum
        count = {what: rows[n, what]["signatures"] for what in ("signed", "headers", "echoes", "certificates")}
        assert count["signed"] == n, "its header, and an echo of each other"
        assert count["headers"] == n - 1
        assert count["echoes"] == quorum - 1
        assert (n - 1) * (quorum - 2) <= count["certificates"] < (n - 1) * (quorum - 1), "all but its own echoes"
        assert sum(rows[n, what]["share"] for what in count) == pytest.approx(1)
        assert all(rows[n, what]["microseconds"] > 0 for what in count)
