from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.download_lag import DownloadLag
from tests.stepping import protocol_for


def lags(members, *steps):
    """Each step has the seconds from the members' headers to their confirmations, if those come first, and bytes."""
    progress = protocol_for(1).progress
    lag, seen = DownloadLag(progress), []
    for step, (confirmed, received) in enumerate(steps):
        progress.jump(step)
        for member in members:
            header = progress.party.header(member, Slot(step), bytes([member, step]) * 16)
            lag.announced(header, 100 * step)
            if confirmed is not None:
                lag.confirmed(header, 100 * step + confirmed)
            lag.received(header.digest, 100 * step + received)
        seen.append(lag.seconds)
    return seen


def test_lag_lasts_while_the_downloads_stay_as_slow():
    assert lags([2, 3], (1, 5), *[(None, 5)] * 99) == [4] * 100


def test_lag_ends_with_the_congestion():
    assert lags([2, 3], (1, 5), (None, 3), (None, 1)) == [4, 2, 0]


def test_links_that_become_slow_for_all_add_no_lag():
    assert lags([2, 3], (1, 2), (None, 9)) == [1, 1]


def test_one_member_cannot_stretch_the_lag():
    assert lags([4], (0, 50)) == [0]
