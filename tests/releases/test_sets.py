"""A release's set of runs with `--leave-one-out` resumes in the middle, and ends with the same models."""

import json
from pathlib import Path

import pytest

from p2pnode.export.set_files import model_without
from tests.releases.resuming import assert_one_certified_model


@pytest.mark.parametrize("release", ["5cfcf9a7"])
def test_set_resumes_in_its_second_run_and_becomes_complete(homes, frozen, forks, call):
    """The members use Adam and gradient weighting. `verify-model` accepts only a complete set."""
    with forks.within(Path.cwd()) as start:
        for node in [start("run", home.path) for home in homes]:
            assert "file unusable" not in node.ends().err
    assert_one_certified_model(homes, frozen, call)

    last = model_without(frozen / "a.safetensors", "d")
    scores = json.loads(call("evaluate", last, "--task", "tiny.py:task", "--json")[1])
    assert scores["loss"] == pytest.approx(0.08507, abs=1e-5)
