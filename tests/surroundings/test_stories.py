"""A sample of `scripts/soak surroundings`, with real processes."""

import pytest

from tests.surroundings.stories import Story, play

pytestmark = pytest.mark.long


SAMPLE = [
    Story("run", "paused terminal", chatter="prints", trouble="directory", hang="sleeps", impatient=True),
    Story("fit", "closed pipe", "none", chatter="warnings", trouble="directory"),
    Story("attach", "full pipe", "json", chatter="logging", hang="compiled", impatient=True),
]


@pytest.mark.usefixtures("warm")
@pytest.mark.parametrize("story", SAMPLE, ids=lambda story: story.entry)
def test_node_finishes_or_names_what_hangs_and_ends_on_sigterm(tmp_path, story):
    assert play(story, tmp_path) == ""
