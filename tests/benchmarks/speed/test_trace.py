import json
import subprocess
import sys

import pytest

from benchmarks.speed.trace import Recorded, events
from p2pnode.node.runtime.event_loop import PHASES

pytestmark = pytest.mark.long


def test_trace_has_one_step_of_all_nodes(tmp_path, warm):
    out = tmp_path / "step.json"
    command = [sys.executable, "-m", "benchmarks", "trace", "--out", str(out)]
    subprocess.run(command, check=True, timeout=120)
    drawn = [event for event in json.loads(out.read_text())["traceEvents"] if event["ph"] == "X"]
    for phase in ("gradient", "aggregation", "messages"):
        assert {event["pid"] for event in drawn if event["name"] == phase} == set(range(5)), phase


def test_phases_are_cut_to_the_step():
    """The step begins with the first node, and ends with the last one."""
    first = Recorded([("gradient", 0.0, 1.5), ("hash", 3.5, 3.75), ("journal", 4.5, 5.0)], {1: 1.0, 2: 3.0})
    second = Recorded([("messages", 0.0, 9.0)], {1: 2.0, 2: 4.0})
    skipped = Recorded([("gradient", 0.0, 0.5)], {5: 5.0})
    drawn = [event for event in events([first, second, skipped], 2) if event["ph"] == "X"]
    assert [(event["pid"], event["name"], event["ts"], event["dur"]) for event in drawn] == [
        (0, "gradient", 0.0, 0.5e6),
        (0, "hash", 2.5e6, 0.25e6),
        (1, "messages", 0.0, 3e6),
    ]
    assert all(PHASES[event["tid"]] == event["name"] for event in drawn)
