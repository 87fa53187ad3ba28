import pytest

from benchmarks.app import BenchFailed
from benchmarks.privacy.secure_aggregation import QUICK_SIZES
from p2pnode.errors import ConfigError

pytestmark = pytest.mark.long


def program(tmp_path, text):
    (path := tmp_path / "python").write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return str(path)


def test_member_is_compared_with_the_client(bench, tmp_path):
    client = program(tmp_path, """while read _; do echo '{"seconds": 2, "bytes": 80000, "version": "1"}'; done""")
    (row,) = bench("secure-aggregation", "--flower", client)
    assert (row["parameters"], row["flower_bits"]) == (*QUICK_SIZES, 64)
    assert 56 < row["bits"] < 64
    assert row["ratio"] == pytest.approx((row["mask_ms"] + row["check_ms"] + row["open_ms"]) / 2000)


def test_environment_without_flower_is_reported(bench, tmp_path):
    with pytest.raises(BenchFailed, match="Install flwr"):
        bench("secure-aggregation", "--flower", program(tmp_path, "exit 1"))
    with pytest.raises(ConfigError, match="no such program"):
        bench("secure-aggregation", "--flower", str(tmp_path / "missing"))
