import asyncio
import threading

import pytest

from p2pnode.system import outlet as module
from p2pnode.system.outlet import Outlet

MIB = 2**20


@pytest.fixture
def stalled():
    """An outlet whose first write waits for an event, that event, and the list of all that is written or reported."""
    resume, begun, written = threading.Event(), threading.Event(), []
    outlet = Outlet(lambda lines: written.append(f"{lines} dropped"))
    outlet.put(lambda: (begun.set(), resume.wait()), 0)
    begun.wait()
    yield outlet, resume, written
    resume.set()


def write_numbers(outlet, written):
    for number in range(10):
        outlet.put(lambda number=number: written.append(number), MIB, lines=2)


def test_stalled_reader_gets_the_latest_lines_and_the_count_of_the_others(stalled):
    outlet, resume, written = stalled
    write_numbers(outlet, written)
    assert not outlet.drain(0.01)
    resume.set()
    assert outlet.drain(None)
    assert (written, outlet.dropped) == ([7, 8, 9, "14 dropped"], 14)


def test_lossless_outlet_holds_a_thread_back_and_drops_nothing(stalled):
    outlet, resume, written = stalled
    outlet.lossless = True
    (writer := threading.Thread(target=write_numbers, args=(outlet, written))).start()
    writer.join(0.05)
    assert writer.is_alive()
    resume.set()
    writer.join()
    assert outlet.drain(None)
    assert written == [*range(10)]


def test_event_loop_never_waits(stalled, monkeypatch):
    monkeypatch.setattr(module, "_IN_ORDER_S", None)
    outlet, resume, written = stalled

    async def write():
        write_numbers(outlet, written)
        Outlet().put(resume.wait, 0)

    asyncio.run(write())
    assert outlet.dropped


def test_failed_write_counts_as_dropped_and_later_ones_go_on():
    outlet, written = Outlet(), []
    outlet.put(lambda: 1 / 0, 0, lines=3)
    outlet.put(lambda: written.append(1), 0)
    assert outlet.drain(None)
    assert (written, outlet.dropped) == ([1], 3)
