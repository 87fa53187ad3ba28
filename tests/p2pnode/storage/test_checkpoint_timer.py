import pytest

from p2pnode.config.site.node_config import NodeConfig
from p2pnode.storage.checkpoint_timer import CheckpointTimer


@pytest.mark.parametrize(
    ("settings", "step_s", "cost_s", "expected"),
    [
        ({}, 1, 0, []),
        ({}, 60, 1, [1, 2, 3, 4, 5, 6]),
        ({}, 10, 2.5, [1, 4]),
        ({"checkpoint_every": 0}, 600, 0, []),
        ({"checkpoint_every": 0, "checkpoint_every_s": 3.0}, 1, 1, [3, 6]),
    ],
)
def test_checkpoints_follow_the_time_and_slow_steps(settings, step_s, cost_s, expected):
    now, saved = 0, []
    timer = CheckpointTimer(NodeConfig(name="a", listen="127.0.0.1:1", **settings), lambda: now)
    for step in range(1, 7):
        now += step_s
        if timer.step_ended():
            with timer.saving():
                now += cost_s
            saved.append(step)
    assert saved == expected
