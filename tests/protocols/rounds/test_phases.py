"""The table of phases drives a member, and each phase leads on to the end."""

import pytest

from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import Kept, MakeUpdate, RoundReceived, StateReady, Tied
from p2pnode.protocols.rounds.messages import RoundMessage, Vouch
from p2pnode.protocols.rounds.phases import PHASES, Cause, Phase
from p2pnode.protocols.rounds.plan import OPENING, TRAINING, Plan
from p2pnode.protocols.rounds.sequence import Rounds
from tests.ideal import A, digest, party

PLAN = Plan(0, 2, {TRAINING: 8}, 8, 5.0)


def member(slot):
    rounds = Rounds(party(), PLAN, PLAN.first, Kept(), None)
    assert (rounds.phase, rounds.busy) == (Phase.STARTING, True)
    rounds.take(StateReady(slot, A, slot), 0.0)
    return rounds


def reachable(*phases):
    following = {*phases, *(then for phase in phases for then in PHASES[phase].values())}
    return following if following == set(phases) else reachable(*following)


def test_every_phase_can_be_reached_and_can_end():
    assert reachable(Phase.STARTING) == set(Phase)
    assert all(Phase.FINISHED in reachable(phase) for phase in Phase if phase is not Phase.TIED)


@pytest.mark.parametrize(
    ("slot", "phase"),
    [(Slot(0, OPENING), Phase.STATELESS), (PLAN.first, Phase.COLLECTING), (PLAN.final, Phase.SEALING)],
)
def test_member_trains_only_in_a_round(slot, phase):
    rounds = member(slot)
    trains = MakeUpdate(slot, A) in rounds.proceed(0.0)
    assert (rounds.phase, rounds.busy) == (phase, False)
    assert trains == rounds.training == (phase is Phase.COLLECTING)


def test_member_follows_the_table_and_no_transition_that_it_lacks(monkeypatch):
    with pytest.raises(AssertionError, match="COLLECTING"):
        member(PLAN.first).take(StateReady(PLAN.first, A, PLAN.first), 0.0)
    monkeypatch.setitem(PHASES[Phase.STARTING], Cause.ROUND_STATE, Phase.FINISHED)
    rounds = member(PLAN.first)
    assert rounds.finished
    assert MakeUpdate(PLAN.first, A) not in rounds.proceed(0.0)


def test_message_of_a_round_that_the_network_lacks_is_reported_once():
    rounds, beyond = member(PLAN.first), Slot(PLAN.steps + 1, PLAN.first.exchange)
    for _ in range(2):
        rounds.take(RoundReceived(1, RoundMessage(beyond, Vouch(A, 1))), 0.0)
    assert rounds.proceed(0.0).count(ReportFault(1, Fault.OUT_OF_TURN)) == 1
    assert not rounds.vouches.states(beyond)


def test_member_stops_once_all_members_have_announced_different_states():
    rounds = member(PLAN.first)
    for peer in (1, 2, 3):
        rounds.take(RoundReceived(peer, RoundMessage(PLAN.first, Vouch(digest(peer), 1))), 0.0)
        assert (Tied(PLAN.first, A, (1, 2, 3), is_initial=True) in rounds.proceed(0.0)) == (peer == 3)
