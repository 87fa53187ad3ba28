"""Harm is a fall of the site's own scores. It has lasted if two scores show it, or the final one."""

import math

import pytest

from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.harm import harm_of


@pytest.mark.parametrize(
    ("losses", "is_final", "level"),
    [
        ([], False, None),
        ([2], True, None),
        ([2, 0.5, 0.52], True, "none"),
        ([2, 0.5, 3, 0.52], False, "none"),
        ([2, 0.5, 3], False, "new"),
        ([2, 0.5, 3], True, "lasting"),
        ([2, 0.5, 3, math.nan], False, "lasting"),
    ],
)
def test_level_of_harm(losses, is_final, level):
    found = harm_of("a", {10 * at: Score(loss, 500) for at, loss in enumerate(losses)}, is_final=is_final)
    assert (found and (found["level"], found["best_step"])) == (level and (level, 10))
