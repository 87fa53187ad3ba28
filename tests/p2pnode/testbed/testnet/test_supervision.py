import numpy as np

from p2pnode.config.site.home import Home
from p2pnode.storage.checkpoint import Checkpoint, save_checkpoint
from p2pnode.testbed.testnet.provider import NodeView
from p2pnode.testbed.testnet.supervision import describe_stop


def test_stop_promises_only_checkpoints_that_exist(tmp_path):
    node = NodeView("a", Home(tmp_path), True, {"step": 4}, exit=-9)
    assert "a kept 0 of 4" in describe_stop([node], tmp_path)
    for step, words in ((3, "a kept 3 of 4"), (4, "has their checkpoints, of step 4")):
        save_checkpoint(node.home.checkpoint, bytes(32), Checkpoint(step, {"model": np.zeros(1, np.float32)}))
        assert words in describe_stop([node], tmp_path)
