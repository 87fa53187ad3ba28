"""Patient nodes count a slow member, and lose little time on one that is silent."""

from dataclasses import replace

import pytest

from p2pnode.protocols.effects import Aggregate, Evidence, Gathered, Hello, Proposal
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.effects import Ends, Received, SkipToEnd, Started, UpdateReady
from p2pnode.protocols.steps.pace import FIRST_WAIT_S
from p2pnode.protocols.steps.patience import Patience
from p2pnode.protocols.steps.sequence import StepProtocol
from p2pnode.testbed.simulation import network as simulated
from p2pnode.testbed.simulation.speeds import Speeds
from tests.ideal import A, B, digest, proof, signed
from tests.scenarios import network, use_schedule
from tests.stepping import deliver, only, protocol_for

STEPS = 6


def run(monkeypatch, patience, gradient_s, attacks=(), others_s=0.0, steps=STEPS, **chosen):
    """How often member 0 aggregated member 4, whose gradients take so long, and when it last aggregated."""
    speeds = Speeds(0.001, 0.001, dict.fromkeys(range(4), others_s) | {4: gradient_s})
    use_schedule(monkeypatch, lambda one: setattr(one, "speeds", speeds))
    monkeypatch.setattr(simulated, "HEAL_AT", 0.0)
    one = network("trimmed", attacks, nodes=5, steps=steps, options=(("patience", patience),), **chosen)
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


@pytest.mark.parametrize("step_s", [0.1, 100.0])
def test_somewhat_slower_member_counts_by_default_at_any_length_of_a_step(monkeypatch, step_s):
    assert run(monkeypatch, None, 1.4 * step_s, others_s=step_s)[0] == STEPS
    assert run(monkeypatch, 0, 1.4 * step_s, others_s=step_s)[0] == 0


def test_by_default_a_silent_member_costs_one_wait_and_a_late_one_at_most_doubles_the_steps(monkeypatch):
    first_wait = FIRST_WAIT_S + 2 * 10
    assert run(monkeypatch, None, 10.0, ("silent",), 10.0)[1] == pytest.approx(STEPS * 10 + first_wait, abs=1)
    assert 240 < run(monkeypatch, None, 10.0, ("slow-drip",), 10.0, 20)[1] - first_wait < 400


@pytest.fixture
def starting():
    """A node of nine that has its first quorum at the time 100. Member 7 is connected, and member 8 is not."""
    protocol = protocol_for(2)
    protocol.handle(Started())
    protocol.handle(UpdateReady(0, digest(0)))
    [job] = only(Aggregate, deliver(protocol, *range(1, 7)))
    patience = Patience(protocol, 900.0)
    patience.connected(7)
    patience.pace.trained(0.0, 3.0)
    assert patience.hold(job, 100.0)
    assert [patience.next_timer(100.0), patience.next_timer(101.0)] == [900, None]
    assert (patience.not_started, patience.begins_at) == ([8], 1000)
    return protocol, patience


def test_member_that_starts_late_gets_the_time_for_its_first_update(starting):
    protocol, patience = starting
    patience.connected(8)
    assert [patience.next_timer(500.0), patience.next_timer(501.0)] == [FIRST_WAIT_S + 6, None]
    assert (patience.release(), patience.begins_at) == (None, None)
    deliver(protocol, 7, 8)
    assert len(patience.release().gathered.values) == 9


def test_wait_at_the_start_ends_once_an_honest_peer_has_gone_on(starting):
    protocol, patience = starting
    for peer, absent in ((1, [8]), (2, [8]), (3, [])):
        protocol.handle(Received(peer, Proposal(signed(peer, A, Slot(0, 0, 1)))))
        assert patience.not_started == absent


@pytest.mark.parametrize(("end", "absent"), [(3, [7, 8]), (2, [])])
def test_node_that_restarts_in_the_last_step_does_not_wait_for_members_to_start(end, absent):
    new = protocol_for(2)
    protocol = StepProtocol(new.party, replace(new.plan, steps=end), first_step=1)
    patience = Patience(protocol, 900.0)
    for peer in range(1, 7):
        patience.connected(peer)
    assert patience.hold(Aggregate(Gathered(Slot(1), ()), None), 0.0)
    assert patience.not_started == absent


def test_member_cannot_reopen_a_wait_whose_timer_has_expired(starting):
    _, patience = starting
    patience.expire(Slot(0))
    patience.connected(7)
    assert patience.release() is not None


@pytest.fixture
def held():
    """A node of nine that has its quorum, and holds the job back for members 7 and 8."""
    protocol = protocol_for(2, patience=1)
    protocol.handle(Started())
    protocol.handle(UpdateReady(0, digest(0)))
    [job] = only(Aggregate, deliver(protocol, *range(1, 7)))
    patience = Patience(protocol)
    assert not patience.hold(replace(job, into=Slot(0)), 0.0), "the median of a stale node waits for nobody"
    assert patience.hold(job, 0.0)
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
