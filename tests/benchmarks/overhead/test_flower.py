import json
import sys
from dataclasses import astuple

import pytest

from benchmarks.overhead.flower import flower_rows
from benchmarks.overhead.large_model import Setup, Usage
from p2pnode.errors import ConfigError

pytestmark = pytest.mark.long


def test_client_is_measured_beyond_the_plain_loop_and_the_server_whole(tmp_path):
    marks = [[3 * at, 2 * at, at] for at in range(5)]
    meter = json.dumps({"marks": marks, "peak": 9e6, "sent": 40e6, "received": 60e6, "version": "1"})
    offline = '[ "$FLWR_TELEMETRY_ENABLED$FLWR_DISABLE_UPDATE_CHECK" = 01 ]'
    (python := tmp_path / "python").write_text(f"#!/bin/sh\n{offline} && echo '{meter}' > \"$4\"\n", encoding="utf-8")
    python.chmod(0o755)
    assert list(map(astuple, flower_rows(Setup(100, 4, 5), python, Usage(1, 0.5, 0.25, 2e6)))) == [
        ("Flower 1, client", 1.5, 0.75, 3, 7, 3),
        ("Flower 1, server", 2, 1, 3, 9, 8),
    ]


@pytest.mark.parametrize("python", [sys.executable, "missing/python"])
def test_environment_without_flower_is_refused_before_any_run(bench, python):
    with pytest.raises(ConfigError, match="install flwr==1"):
        bench("flower", "--flower", python)
