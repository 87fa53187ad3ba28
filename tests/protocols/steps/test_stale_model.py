"""A node with a stale model proposes the median of enough peers, so that f of them cannot choose its proposal."""

from random import Random

import pytest

from p2pnode.protocols.effects import Aggregate, Hello, SendVector
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.effects import Aggregated, ComputeUpdate, Ends, Received, Stalled, Started
from p2pnode.protocols.steps.stale_model import ModelAge
from tests.ideal import digest
from tests.stepping import deliver, only, protocol_for


def stale(f):
    protocol = protocol_for(f, step=5, age=ModelAge(1, 4), rounds=1)
    assert protocol.handle(Started()) == []
    return protocol


@pytest.mark.parametrize("f", [1, 2, 3])
def test_stale_node_proposes_the_median_of_2f_plus_1_peers_and_trains_in_the_next_step(f):
    protocol = stale(f)
    assert not only(Aggregate, deliver(protocol, *range(1, 2 * f + 1)))
    assert protocol.missing_peers == tuple(range(2 * f + 1, 4 * f + 1))
    [median] = only(Aggregate, deliver(protocol, *range(2 * f + 1, 4 * f + 1)))
    assert (median.resynchronises, len(median.gathered.values)) == (True, 2 * f + 1)
    assert protocol.handle(Aggregated(Slot(4), digest("of another slot"))) == []
    [sent] = only(SendVector, protocol.handle(Aggregated(Slot(5), digest("median"))))
    assert (sent.header.slot, sent.header.digest) == (Slot(5), digest("median"))
    assert ComputeUpdate(6) in protocol.handle(Aggregated(Slot(5), digest("mean")))


@pytest.mark.parametrize("f", [1, 2, 3])
def test_stalled_node_takes_the_median_of_f_plus_1_peers_but_not_of_f(f):
    enough, too_few = stale(f), stale(f)
    deliver(enough, *range(1, f + 2))
    deliver(too_few, *range(1, f + 1))
    assert [job.resynchronises for job in enough.handle(Stalled())] == [True]
    assert too_few.handle(Stalled()) == [ComputeUpdate(5)]
    assert not too_few.resync.age.is_stale(Slot(5))
    assert not only(Aggregate, deliver(too_few, *range(f + 1, 4 * f + 1)))


def test_finished_node_requests_no_median():
    protocol = stale(1)
    protocol.handle(Ends(5, decided=True))
    assert not only(Aggregate, deliver(protocol, 1, 2, 3))


@pytest.mark.parametrize(("claiming", "trains"), [((4,), True), ((3, 4), False)])
def test_model_is_stale_after_a_jump_only_if_an_honest_peer_has_gone_ahead(claiming, trains):
    protocol = protocol_for(1, step=5, age=ModelAge(1, 5))
    protocol.handle(Started())
    deliver(protocol, 1, 2)
    effects = [effect for peer in claiming for effect in protocol.handle(Received(peer, Hello(9)))]
    effects += protocol.handle(Stalled()) if trains else []
    assert (protocol.position, ComputeUpdate(9) in effects) == (Slot(9), trains)


@pytest.mark.parametrize("slices", [1, 2, 5])
def test_slice_is_stale_exactly_if_it_missed_its_last_exchange_and_has_no_saved_proposal(slices):
    age, taken, random = ModelAge(slices, 7, [Slot(20)]), set(range(7)), Random(slices)
    for step in range(7, 60):
        assert age.is_stale(Slot(step)) == (step - slices not in taken and step != 20)
        if random.random() < 0.6 and step != 20 - slices:
            age.completed(step)
            taken.add(step)


def test_new_member_joins_until_each_slice_was_exchanged():
    age = ModelAge(3, 0, joins=True)
    for step in (10, 11, 13, 15):
        assert age.joins
        age.completed(step)
    assert not age.joins
