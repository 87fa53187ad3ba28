"""A relayed link stalls if a channel lags, and only then."""

import pytest

from p2pnode.network.health.stalls import PROGRESS_BYTES, STALL_S, StallWatch

BEAT_BYTES = 59


def first_stall(sent_at, control=lambda now: 100 * now, vectors=lambda now: BEAT_BYTES * now, reading=(True, True)):
    """The second in which the watch gives up. The beat that arrives at `now` was sent at `sent_at(now)`."""
    watch = StallWatch()
    for now in range(1, 300):
        if (sent := sent_at(now)) is not None:
            watch.beat(now, sent, int(100 * sent))
        if watch.stalled(now, (control(now), reading[0]), (vectors(now), reading[1])):
            return now
    return None


@pytest.mark.parametrize(
    "link",
    [
        {"sent_at": lambda now: now - 0.5},
        {"sent_at": lambda now: None, "vectors": lambda now: now * PROGRESS_BYTES // 8},
        {"sent_at": lambda now: None, "reading": (True, False)},
        {"sent_at": lambda now: now, "control": lambda now: 0, "reading": (False, True)},
    ],
    ids=["idle", "slow vector", "vector must wait", "messages must wait"],
)
def test_working_link_never_stalls(link):
    assert first_stall(**link) is None


@pytest.mark.parametrize(
    ("link", "by"),
    [
        ({"sent_at": lambda now: None, "control": lambda now: now * PROGRESS_BYTES}, STALL_S + 2),
        ({"sent_at": lambda now: None, "vectors": lambda now: 1000 * now}, STALL_S + 2),
        ({"sent_at": lambda now: now / 2}, 2 * STALL_S + 2),
        ({"sent_at": lambda now: now, "control": lambda now: 0}, STALL_S + 3),
    ],
    ids=["only messages pass", "vector trickles", "beats fall behind", "only beats pass"],
)
def test_lagging_channel_is_found(link, by):
    assert STALL_S < first_stall(**link) <= by


def test_node_that_was_suspended_first_reads_what_waits():
    watch = StallWatch()
    assert not watch.stalled(100, (0, True), (0, True))
    watch.beat(100, 99.5, 0)
    assert not watch.stalled(101, (0, True), (BEAT_BYTES, True))
