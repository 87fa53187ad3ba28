"""The command line that is measured, and the table. A stand-in replaces the run, which takes minutes."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from benchmarks.app import BenchFailed
from benchmarks.speed import testnets
from benchmarks.support import memory

pytestmark = pytest.mark.long


def measured(monkeypatch, models):
    commands = []

    def run(options):
        commands.append(" ".join(options))
        (out := Path(options[options.index("--out") + 1])).mkdir()
        honest = [{"certified": model is not None, "model_file": model} for model in models]
        figures = {"steps": 9, "startup_seconds": 4.0, "steps_per_second": 0.25, "accuracy_min": 0.9}
        (out / "summary.json").write_text(json.dumps(figures | {"honest": honest}))
        return 3 * 2**20

    monkeypatch.setattr(testnets, "_run", run)
    return testnets.measure("consensus", 4, 1, 50, None), commands[0]


def test_delay_between_two_nodes_is_shared_by_their_links(monkeypatch):
    row, command = measured(monkeypatch, "aaa")
    assert command.startswith("--recipe consensus --nodes 4 --byzantine 1 --engine netns --link-delay 25 --out")
    assert (row.step_seconds, row.pss_mib, row.certified, row.models) == (4, 3, 3, 1)


@pytest.mark.parametrize("models", ["aab", ("a", "a", None)])
def test_consensus_without_one_certified_model_at_all_honest_nodes_fails(monkeypatch, models):
    with pytest.raises(BenchFailed, match="honest nodes hold"):
        measured(monkeypatch, models)


@pytest.mark.skipif(memory.available() is None, reason="needs Linux")
def test_memory_includes_that_of_descendants(monkeypatch):
    monkeypatch.setattr(memory, "_field", lambda *_: 1)
    before = memory.proportional(os.getpid())
    with subprocess.Popen(
        ["sh", "-c", "(echo; read line); true"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        child.stdout.readline()
        assert memory.proportional(os.getpid()) == before + 2
