"""A sample of the life stories. `scripts/soak stories` tells more."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.nightly


@pytest.mark.skipif(sys.platform != "linux", reason="faults find files by /proc")
def test_life_stories_keep_all_invariants(in_memory):
    words = [sys.executable, "-m", "tests.stories", "--stories=2", "--seed=10", "--events=6"]
    done = subprocess.run(words, cwd=Path(__file__).parents[2], capture_output=True, encoding="utf-8", check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    counts = {what: int(count) for count, what in re.findall(r"(\d+) ([a-z ]+)", done.stdout.splitlines()[-1])}
    assert counts.keys() >= {"runs", "refusals", "faults", "with processes", "with threads"}
