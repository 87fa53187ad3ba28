"""A member trusts a state on f+1 vouches, and waits only for peers that may come."""

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.messages import Vouch
from p2pnode.protocols.rounds.patience import Attendance
from p2pnode.protocols.rounds.peers import Vouches
from tests.ideal import A, B


def test_one_member_neither_vouches_for_a_state_nor_moves_the_frontier():
    vouches = Vouches(Committee(4, 1))
    for serial in range(3):
        vouches.take(3, Slot(9), Vouch(B, serial))
    assert (vouches.vouched(Slot(9)), vouches.frontier) == (None, Slot(-1))
    for peer in (1, 2):
        vouches.take(peer, Slot(9), Vouch(A, 0))
    assert (vouches.vouched(Slot(9)), vouches.frontier) == (A, Slot(9))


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
