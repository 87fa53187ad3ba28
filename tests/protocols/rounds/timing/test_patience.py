"""A member waits only for peers that may come, and for as long as their budgets last."""

from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.timing.patience import Attendance


def test_silent_member_costs_the_patience_rarely_and_is_awaited_again_once_it_counts():
    attendance, waits = Attendance(0), []
    attendance.connected, attendance.convicted = {1, 2}, {2}
    for step in range(20):
        if 1 in attendance.awaited(Slot(step)):
            waits.append(step)
            attendance.missed([1])
    assert waits == [0, 1, 2, 8, 16]
    attendance.counted([1])
    assert attendance.awaited(Slot(21)) == {0, 1}


def test_update_that_counts_does_not_refill_the_budget():
    attendance = Attendance(0)
    for spent in (False, True):
        attendance.came_late(1, 0.9)
        attendance.counted([1])
        assert attendance.budget.is_spent(1) == spent
