"""A state is requested only from the peers that vouch for it, and not in the order of the genesis."""

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.messages import Vouch
from p2pnode.protocols.rounds.peers import Vouches
from p2pnode.protocols.rounds.transfers.sources import of_states
from tests.ideal import A, B


def test_each_member_asks_the_vouchers_of_a_state_in_its_own_order():
    vouches = Vouches(Committee(25, 8))
    for peer in range(2, 25):
        vouches.take(peer, Slot(9), Vouch(B if peer < 10 else A, 0))
    one, other = ([source.peer for source in of_states(vouches, me, Slot(0), None, 1)] for me in (0, 1))
    assert sorted(one) == sorted(other) == list(range(10, 25))
    assert sorted(one) != one != other
