import socket

import pytest

from p2pnode.config.site.home import Home
from p2pnode.errors import P2PNodeError
from p2pnode.monitoring.client import node_status
from p2pnode.monitoring.log import open_log


def failure(home):
    with pytest.raises(P2PNodeError) as raised:
        node_status(home, 0.05)
    return raised.value


def test_only_a_node_that_has_ended_is_to_be_started(tmp_path):
    home = Home(tmp_path)
    with home.lock(), socket.create_server(("127.0.0.1", 0)) as silent:
        open_log(home.log, "a").info("starting", doing="rehearses a step", held_up_by="the data loader")
        starting = failure(home)
        home.admin.write_text(f"127.0.0.1:{silent.getsockname()[1]}")
        stuck = failure(home)
    ended = failure(home)
    assert "rehearses a step; held up by the data loader" in starting.text
    assert "does not answer in time" in stuck.text
    assert ["p2pnode run" in each.remedy for each in (starting, stuck, ended)] == [False, False, True]
