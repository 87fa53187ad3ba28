"""Patient nodes count a slow member, and lose little time on one that is silent."""

from dataclasses import replace

import pytest

from p2pnode.protocols.effects import Aggregate, Evidence, Hello, Proposal
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.effects import Ends, Received, SkipToEnd, Started, UpdateReady
from p2pnode.protocols.steps.patience import Patience
from p2pnode.testbed.simulation import network as simulated
from p2pnode.testbed.simulation.speeds import Speeds
from tests.ideal import A, B, digest, proof, signed
from tests.scenarios import network, use_schedule
from tests.stepping import deliver, only, protocol_for

STEPS = 6


def run(monkeypatch, patience, gradient_s, attacks=(), **chosen):
    """How often member 0 aggregated member 4, whose gradients take so long, and when it last aggregated."""
    use_schedule(monkeypatch, lambda one: setattr(one, "speeds", Speeds(0.001, 0.001, {4: gradient_s})))
    monkeypatch.setattr(simulated, "HEAL_AT", 0.0)
    one = network("trimmed", attacks, nodes=5, steps=STEPS, options=(("patience", patience),), **chosen)
    mixes, seen = one.checks.mixes, []

    def watch(me, gathered):
        mixes(me, gathered)
        if me == 0:
            seen.append((4 in dict(gathered.values), one.now))

    one.checks.mixes = watch
    one.run()
    return sum(counted for counted, _ in seen), seen[-1][1]


@pytest.mark.parametrize("broadcast", ["signed-echo", "reliable"])
def test_slow_member_counts_only_with_patience_and_nobody_waits_longer_than_it_needs(monkeypatch, broadcast):
    assert run(monkeypatch, 0, 10.0, broadcast=broadcast)[0] == 0
    assert run(monkeypatch, 30, 10.0, broadcast=broadcast) == (STEPS, pytest.approx(STEPS * 10, abs=2))


def test_silent_member_costs_the_patience_once(monkeypatch):
    assert run(monkeypatch, 30, 0.0, ("silent",)) == (0, pytest.approx(30, abs=2))


def test_member_that_withholds_its_vectors_costs_at_most_the_patience_in_each_step(monkeypatch):
    assert 30 <= run(monkeypatch, 30, 0.0, ("slow-drip",))[1] <= STEPS * 31


@pytest.fixture
def held():
    """A node of nine that has its quorum, and holds the job back for members 7 and 8."""
    protocol = protocol_for(2, patience=1)
    protocol.handle(Started())
    protocol.handle(UpdateReady(0, digest(0)))
    [job] = only(Aggregate, deliver(protocol, *range(1, 7)))
    patience = Patience(protocol)
    assert not patience.hold(replace(job, into=Slot(0))), "the median of a stale node waits for nobody"
    assert patience.hold(job)
    assert (patience.awaited, patience.release()) == ([7, 8], None)
    return protocol, patience


def test_job_is_released_once_by_its_own_timer_with_the_vectors_that_came_meanwhile(held):
    protocol, patience = held
    deliver(protocol, 8)
    patience.expire(Slot(1))
    assert patience.release() is None
    patience.expire(Slot(0))
    assert list(dict(patience.release().gathered.values)) == [*range(7), 8]
    assert patience.release() is None


def test_lost_member_is_awaited_again_when_it_connects_or_enters_a_step(held):
    protocol, patience = held
    patience.lost(7)
    patience.lost(8)
    assert patience.awaited == []
    patience.connected(7)
    protocol.handle(Received(8, Proposal(signed(8, A))))
    assert patience.awaited == [7, 8]


def test_members_that_are_convicted_or_skip_the_step_are_not_awaited(held):
    protocol, patience = held
    protocol.handle(Received(1, Evidence(proof(signed(7, A), signed(7, B)))))
    protocol.handle(Received(8, Hello(1)))
    assert patience.awaited == []


@pytest.mark.parametrize(("ahead", "awaited"), [(1, [7, 8]), (2, [])])
def test_node_that_lags_waits_for_nobody(held, ahead, awaited):
    protocol, patience = held
    for peer in (1, 2, 3):
        protocol.handle(Received(peer, Proposal(signed(peer, A, Slot(ahead)))))
    assert patience.awaited == awaited


@pytest.mark.parametrize("event", [SkipToEnd(), Ends(0, decided=True)])
def test_job_of_a_step_that_the_node_has_left_is_dropped(held, event):
    protocol, patience = held
    patience.expire(Slot(0))
    protocol.handle(event)
    assert patience.release() is None
