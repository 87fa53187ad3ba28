from unittest.mock import Mock

import pytest

from p2pnode.monitoring.activity import ProgressLog

WAITS = {"step": 1, "steps": 9, "finished": False, "phase": "waiting", "gradients": 1, "computing_seconds": None}
WAITS |= {"waiting_for": ["b"], "waiting": {"needed": 3}, "connected": ["b", "c"]}


@pytest.mark.parametrize(
    ("change", "sender", "warned"),
    [
        ({"computing_seconds": 99.0}, None, []),
        ({}, "b", []),
        ({}, "c", [60, 120]),
        ({"connected": ["c"]}, None, [5, 10, 20, 40, 80, 160]),
    ],
)
def test_only_a_node_that_neither_computes_nor_receives_what_it_needs_warns(change, sender, warned):
    log, times = Mock(), []
    log.warning.side_effect = lambda *_, **__: times.append(now)
    progress = ProgressLog(log)
    for now in range(0, 200, 5):
        links = [{"peer": peer, "bulk_received": now * (peer == sender)} for peer in "bc"]
        progress.note(WAITS | change | {"seconds": now, "links": links})
    assert times == warned
