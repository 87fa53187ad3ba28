"""Nodes reserve the steps of the next seconds, in time, and never the last one."""

from p2pnode.protocols.steps.meeting import RESERVED_STEPS_MAX
from p2pnode.protocols.steps.reserved_steps import RESERVED_S, ReservedSteps


def reservations(seconds, steps=400):
    """What a node reserves at which step, if each takes so many seconds."""
    reserved = ReservedSteps(0, steps - 1, 0.0)
    found = ((step, reserved.next(step, step * seconds)) for step in range(steps))
    return {step: until for step, until in found if until is not None}


def test_reserved_steps_never_run_out_before_the_last():
    made = reservations(0.1)
    assert made[1] == 1 + RESERVED_S / 0.1
    until = 0
    for step in range(1, 399):
        assert step <= until or step == 1
        until = made.get(step, until)
    assert max(made.values()) == 399


def test_power_cut_costs_at_most_a_sixteenth_of_a_short_run():
    assert max(until - step for step, until in reservations(0.0, 100).items()) == 6


def test_skipped_steps_do_not_make_slow_ones_look_fast():
    assert ReservedSteps(0, 2000, 0.0).next(100, RESERVED_S + 1) == 100


def test_fast_steps_are_reserved_up_to_a_limit_and_slow_ones_not_at_all():
    fast, slow = reservations(0.0, 2000), reservations(RESERVED_S + 1, 9)
    assert max(until - step for step, until in fast.items()) == RESERVED_STEPS_MAX
    assert all(until == step for step, until in slow.items())
