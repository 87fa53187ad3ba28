import numpy as np

from p2pnode.config.site.home import Home
from p2pnode.storage.checkpoint import Checkpoint, save_checkpoint
from p2pnode.testbed.testnet.provider import NodeView
from p2pnode.testbed.testnet.supervision import StepTimes, describe_stop


def test_stop_promises_only_checkpoints_that_exist(tmp_path):
    node = NodeView("a", Home(tmp_path), True, {"step": 4}, exit=-9)
    assert "a kept 0 of 4" in describe_stop([node], tmp_path)
    for step, words in ((3, "a kept 3 of 4"), (4, "has their checkpoints, of step 4")):
        save_checkpoint(node.home.checkpoint, bytes(32), Checkpoint(step, {"model": np.zeros(1, np.float32)}))
        assert words in describe_stop([node], tmp_path)


def test_time_for_a_stall_follows_the_longest_step_and_not_the_whole_run():
    times = StepTimes()
    for step in range(100):
        times.progressed(step, 10.0 * step)
    assert times.stall_s(60) == 60
    times.progressed(100, 1030.0)
    assert times.stall_s(60) == 120
