import threading

import pytest

from p2pnode.system.outlet import Outlet


@pytest.fixture
def stalled():
    """An outlet whose first write waits for an event, that event, and the list of all that is written or reported."""
    resume, begun, written = threading.Event(), threading.Event(), []
    outlet = Outlet(lambda lines: written.append(f"{lines} dropped"), backlog_max=3)
    outlet.put(lambda: (begun.set(), resume.wait()))
    begun.wait()
    yield outlet, resume, written
    resume.set()
    outlet.stop()


def write_numbers(outlet, written, *, lossless=False):
    for number in range(10):
        outlet.put(lambda number=number: written.append(number), lines=2, lossless=lossless)


def test_stalled_reader_gets_the_backlog_and_the_count_of_the_other_lines(stalled):
    outlet, resume, written = stalled
    write_numbers(outlet, written)
    assert not outlet.drain(0.01)
    resume.set()
    assert outlet.drain(60)
    assert (written, outlet.dropped) == ([0, 1, 2, "14 dropped"], 14)


def test_lossless_writes_hold_a_thread_back_and_drop_nothing(stalled):
    outlet, resume, written = stalled
    (writer := threading.Thread(target=write_numbers, args=(outlet, written), kwargs={"lossless": True})).start()
    writer.join(0.05)
    assert writer.is_alive()
    resume.set()
    writer.join()
    assert outlet.drain(60)
    assert written == [*range(10)]


def test_failed_write_counts_as_dropped_and_later_ones_go_on():
    outlet, written = Outlet(), []
    outlet.put(lambda: 1 / 0, lines=3)
    outlet.put(lambda: written.append(1))
    outlet.stop()
    assert (written, outlet.dropped) == ([1], 3)
