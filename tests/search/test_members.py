"""The searches are only as complete as the copies and the keys of their states."""

from collections import Counter

from p2pnode.protocols.broadcasts.reliable import ReliableBroadcast
from p2pnode.protocols.effects import Proposal
from tests.ideal import FIRST, ONE, OTHER, A, party
from tests.search.members import LocalStates, copied, frozen


def member():
    return ReliableBroadcast(party(1), FIRST, 0)


def test_call_changes_only_a_copy_and_its_signer():
    states = LocalStates()
    first = states.number(member())
    informed, _ = states.call(first, ReliableBroadcast.handle, 0, Proposal(ONE))
    echoed, _ = states.call(informed, ReliableBroadcast.payload_received, A)
    assert len({first, informed, echoed}) == 3
    assert states[echoed].party.signer.signed
    assert not states[informed].party.signer.signed
    assert frozen(states[first]) == frozen(member())


def test_equal_states_share_a_number():
    states, one, same, other = LocalStates(), member(), member(), member()
    one.handle(0, Proposal(ONE))
    same.handle(0, Proposal(ONE))
    other.handle(0, Proposal(OTHER))
    assert states.number(one) == states.number(same) != states.number(other)


def test_each_call_runs_once():
    states, calls = LocalStates(), []
    first = states.number(member())
    assert states.call(first, calls.append) == states.call(first, calls.append) == (first, None)
    assert len(calls) == 1


def test_new_field_is_copied_and_compared():
    one = member()
    one.added = {"votes": [Counter(a=1)]}
    twin = copied(one)
    assert frozen(twin) == frozen(one)
    twin.added["votes"][0]["a"] += 1
    assert frozen(twin) != frozen(one)


def test_copy_keeps_aliases_cycles_and_shared_objects():
    one, constant = member(), {}
    one.alias, one.callback, one.constant = one._held, one.finalize, constant
    twin = copied(one, [constant])
    assert twin.alias is twin._held is not one._held
    assert twin.callback.__self__ is twin
    assert twin.constant is constant
    assert frozen(twin, [constant]) == frozen(one, [constant])
