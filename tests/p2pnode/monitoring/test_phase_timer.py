import threading
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.monitoring.phase_timer import PhaseTimer


class Clock:
    def __init__(self):
        self.now = 100.0

    def __call__(self):
        return self.now


def make():
    clock = Clock()
    return clock, PhaseTimer(("first", "second"), "idle", clock)


def test_time_counts_for_the_first_active_phase():
    clock, phases = make()
    clock.now += 1
    with phases.during("second"):
        clock.now += 2
        with phases.during("first"), phases.during("second"):
            clock.now += 4
        clock.now += 8
        with phases.during("second"):
            clock.now += 16
        clock.now += 32
    with suppress(KeyError), phases.during("first"):
        raise KeyError
    clock.now += 64
    assert phases.seconds() == {"first": 4, "second": 2 + 8 + 16 + 32, "idle": 1 + 64}


def test_changed_rest_phase_applies_from_then_on():
    clock, phases = make()
    clock.now += 1
    phases.rest("waiting")
    clock.now += 2
    with phases.during("first"):
        phases.rest("idle")
        clock.now += 4
    clock.now += 8
    assert phases.seconds() == {"first": 4, "second": 0, "idle": 1 + 8, "waiting": 2}


def test_begin_resets_all_phases():
    clock, phases = make()
    with phases.during("first"):
        clock.now += 5
    assert phases.begin() == clock.now
    clock.now += 1
    assert phases.seconds() == {"first": 0, "second": 0, "idle": 1}


@pytest.mark.long
@given(st.lists(st.tuples(st.sampled_from(["first", "second", "rest"]), st.integers(0, 9)), max_size=30))
def test_phases_add_up_to_the_elapsed_time(moves):
    clock, phases = make()
    opened = []
    for move, seconds in moves:
        if move == "rest":
            phases.rest(f"rest {seconds}")
        else:
            phase = phases.during(move)
            phase.__enter__()
            opened.append(phase)
        clock.now += seconds
        if opened and seconds % 3 == 0:
            opened.pop(0).__exit__(None, None, None)
    assert sum(phases.seconds().values()) == clock.now - 100


def test_phases_are_thread_safe():
    clock, phases = make()

    def work():
        for _ in range(500):
            with phases.during("first"), phases.during("second"):
                pass

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    clock.now += 1
    assert phases.seconds() == {"first": 0, "second": 0, "idle": 1}
