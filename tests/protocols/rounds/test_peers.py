"""A member trusts a state on f+1 vouches."""

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.messages import Vouch
from p2pnode.protocols.rounds.peers import Vouches
from tests.ideal import A, B


def test_one_member_neither_vouches_for_a_state_nor_moves_the_frontier():
    vouches = Vouches(Committee(4, 1))
    for serial in range(3):
        vouches.take(3, Slot(9), Vouch(B, serial))
    assert (vouches.vouched(Slot(9)), vouches.frontier) == (None, Slot(-1))
    assert not vouches.have_left(Slot(0))
    for peer in (1, 2):
        vouches.take(peer, Slot(9), Vouch(A, 0))
    assert (vouches.vouched(Slot(9)), vouches.frontier) == (A, Slot(9))
    assert [vouches.have_left(Slot(step)) for step in (8, 9)] == [True, False]
