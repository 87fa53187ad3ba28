"""A release's set of runs with `--leave-one-out` resumes in the middle, and ends with models as good."""

import json
from pathlib import Path

import pytest

from tests.releases.resuming import assert_one_certified_model

pytestmark = pytest.mark.long


LOSSES = [0.07965, 0.08274, 0.08181, 0.08507]
"""The losses without `a` to `d` when 5cfcf9a7 resumes the set."""


@pytest.mark.parametrize("release", ["5cfcf9a7"])
def test_set_resumes_in_its_second_run_and_becomes_complete(homes, frozen, forks, call):
    """The members use Adam and gradient weighting. `verify-model` accepts only a complete set."""
    with forks.within(Path.cwd()) as start:
        for node in [start("run", home.path, module="tests.full_rounds") for home in homes]:
            node.ends()
    for home in homes:
        events = [json.loads(line) for line in home.log.read_text().splitlines()]
        assert "file unusable" not in {one["event"] for one in events}
        assert [one["model_step"] for one in events if one["event"] == "node starts"] == [6, 0, 0, 0]
        assert [one["loss"] for one in events if one["event"] == "finished"] == pytest.approx(LOSSES, abs=0.02)
    assert_one_certified_model(homes, frozen, call)
