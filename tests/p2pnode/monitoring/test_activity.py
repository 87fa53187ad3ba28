from collections import Counter
from unittest.mock import Mock

import pytest

from p2pnode.monitoring.activity import Activity, ProgressLog
from tests.loopback import LogBook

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
    log.warning.side_effect = lambda event, **_: times.append(now) if event == "no progress" else None
    progress = ProgressLog(log)
    for now in range(0, 200, 5):
        links = [{"peer": peer, "bulk_received": now * (peer == sender)} for peer in "bc"]
        progress.note(WAITS | change | {"seconds": now, "links": links})
    assert times == warned


def test_node_at_its_first_step_names_the_cause_for_each_member_within_half_a_minute():
    links = [
        {"peer": "b", "unlinked": ["c", "d"]},
        {"peer": "c", "unlinked": ["d"]},
        {"peer": "d", "obstacle": "192.0.2.4:7000: no answer"},
        {"peer": "e"},
    ]
    waiting = {"needed": 3, "missing": [{"peer": "c", "missing_part": "state"}]}
    status = WAITS | {"step": 0, "connected": ["b", "c", "e"], "waiting_for": ["c", "d"], "waiting": waiting}
    log = LogBook()
    progress = ProgressLog(log)
    for now in range(5, 25, 5):
        progress.note(status | {"seconds": now, "links": [link | {"bulk_received": 0} for link in links]})
    assert {one["peer"]: one["reason"].partition(". Remedy")[0] for one in log.of("waits for member")} == {
        "b": "it has no link to c",
        "c": "it is connected, but its state is missing",
        "d": "no link: 192.0.2.4:7000: no answer",
    }


def test_each_reminder_during_the_wait_at_the_start_has_the_time_that_is_left():
    log = LogBook()
    progress = ProgressLog(log)
    links = [{"peer": name, "bulk_received": 0} for name in "bcd"]
    for now in range(5, 45, 5):
        waiting = {"needed": 3, "begins_in": 900 - now}
        progress.note(WAITS | {"step": 0, "f": 1, "seconds": now, "links": links, "waiting": waiting})
    *_, first, second = (one["reason"] for one in log.of("waiting"))
    assert ("in 885 s" in first, "in 875 s" in second) == (True, True)
    assert "set start_wait_s = 0 in node.toml at 2 sites" in second


@pytest.mark.parametrize(
    ("connected", "events"),
    [(["b", "c"], {"waiting": 8}), (["b"], {"no progress": 8, "waits for member": 2})],
    ids=["bounded wait", "no quorum"],
)
def test_wait_for_a_member_that_has_not_started_repeats_little(connected, events):
    waiting = {"needed": 3, "begins_in": 900, "missing": [{"peer": "d", "missing_part": "state"}]}
    status = WAITS | {"step": 0, "f": 1, "connected": connected, "waiting_for": ["d"], "waiting": waiting}
    log = Mock()
    progress = ProgressLog(log)
    for now in range(0, 900, 5):
        progress.note(status | {"seconds": now, "links": [{"peer": peer, "bulk_received": 0} for peer in "bcd"]})
    assert Counter(call.args[0] for call in log.method_calls) == {"step": 1, **events}


def test_computation_hangs_only_if_it_takes_far_longer_than_the_earlier_ones(monkeypatch):
    monkeypatch.setattr("p2pnode.monitoring.activity.time", clock := Mock())
    activity, verdicts = Activity(), []
    for seconds in (4, 11, 34, 100):
        clock.monotonic.return_value = 0
        with activity.computing():
            clock.monotonic.return_value = seconds
            verdicts.append(activity.hangs)
    assert verdicts == [False, False, True, False]


def test_node_does_not_warn_while_further_links_open():
    log, times = Mock(), []
    log.warning.side_effect = lambda event, **_: times.append(now) if event == "no progress" else None
    progress = ProgressLog(log)
    for now, links in zip(range(0, 40, 5), (0, 1, 2, 3, 4, 3, 4, 4), strict=True):  # The last link only returns.
        waits = {"seconds": now, "connected": list("bcde")[:links], "waiting": {"needed": 9}, "links": []}
        progress.note(WAITS | waits)
    assert times == [25, 30]
