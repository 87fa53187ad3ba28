"""A stall is charged to the leader that caused it, and that leader stalls at most one of its turns in four."""

import pytest

from p2pnode.protocols.rounds.choosing import RoundBallots
from p2pnode.protocols.rounds.timing.leaders import Leaders
from tests.simulation.leaders import Attacked, Strategy, Tactic, allowed, climb

NOBODY = "-" * 7
SILENT = Tactic(offer=NOBODY, prepare=NOBODY, commit=NOBODY, wish=NOBODY)

HIDDEN_LOCK = Strategy(
    4,
    (3,),
    (Tactic(0.7, link=".1..", listing=".---", offer="0-0-", prepare="--3-", wish="333-"),),
    (Tactic(link=".-..", prepare=NOBODY, commit=NOBODY, wish=NOBODY),),
)
"""The leader lets one member lock, and ends its ballot before its successor knows of the lock."""

LATE_OFFER = Strategy(4, (3,), (Tactic(1.2, offer="000.", wish=NOBODY),), (SILENT,))

EARLY_CLOCKS = Strategy(
    4,
    (3,),
    (Tactic(0.3, link="00..", certificate=NOBODY, offer=NOBODY, wish=NOBODY),),
    (Tactic(0.3, link="00..", certificate=NOBODY),),
)
"""The liar starts the clocks of two members by its list, while the third still waits for its update."""

GROWN_TIMEOUT = EARLY_CLOCKS._replace(following=(Tactic(0.3, link="00..", certificate=".---"),))
"""Ballots time out during that wait. The liar then stalls one whose timeout would have grown."""

SHARED_DELAY = Strategy(7, (5, 6), (Tactic(0.99, link="-......", offer=NOBODY, wish="0" * 7),), (SILENT,))
"""Two adjacent leaders each end their ballot just before it alone would be charged."""


@pytest.mark.parametrize(
    ("strategy", "turns"),
    [
        pytest.param(HIDDEN_LOCK, 4, id="hidden lock"),
        pytest.param(LATE_OFFER, 4, id="late offer", marks=pytest.mark.long),
        pytest.param(EARLY_CLOCKS, 8, id="early clocks", marks=pytest.mark.long),
        pytest.param(GROWN_TIMEOUT, 4, id="grown timeout", marks=pytest.mark.long),
        pytest.param(SHARED_DELAY, 4, id="shared delay", marks=pytest.mark.long),
    ],
)
def test_liars_keep_to_their_budget_and_no_honest_leader_is_charged(strategy, turns):
    damage = Attacked(strategy, turns).damage()
    assert damage.stalls <= allowed(strategy, turns)
    assert damage.blamed == damage.left_out == 0


@pytest.mark.long
def test_leader_that_withholds_its_list_while_an_update_is_missing_is_charged():
    """Member 6 is absent, and member 5 withholds its list."""
    leading = Tactic(listing=NOBODY, offer=NOBODY, wish=NOBODY)
    strategy = Strategy(7, (5, 6), (leading,), (SILENT,), cut=tuple((6, member) for member in range(6)))
    damage = Attacked(strategy, 2).damage()
    assert damage.stalls == 1
    assert damage.longest_s < 2.6
    assert damage.blamed == damage.left_out == 0


def test_early_list_of_a_liar_does_not_end_the_wait_for_a_slow_member():
    """Member 0 has no link to the slow member, so its list omits that update too."""
    strategy = Strategy(4, (3,), (Tactic(),), (Tactic(),), hasty=True, slow=(2,), cut=((0, 2),))
    assert Attacked(strategy, 1).damage().left_out == 0


@pytest.mark.long
def test_leader_whose_lock_blocks_a_successor_that_does_not_wait_is_charged(monkeypatch):
    monkeypatch.setattr(RoundBallots, "_wait_seconds", lambda _: 0.0)  # as in earlier releases
    network = Attacked(HIDDEN_LOCK, 3)
    network.run()
    assert all(network._processes[member].rounds._leaders.budget.is_spent(3) for member in (0, 2))


@pytest.mark.long
def test_liar_is_passed_over_behind_an_honest_leader_that_is_passed_over(monkeypatch):
    able = Leaders.able
    monkeypatch.setattr(Leaders, "able", lambda *arguments: able(*arguments) - {2})
    assert Attacked(Strategy(4, (3,), (SILENT,), (SILENT,)), 4).damage().stalls == 1


def test_honest_leader_that_was_charged_leads_again_after_four_turns():
    network = Attacked(Strategy(4, (3,), (Tactic(),), (Tactic(),)), 6)
    for process in network._processes:
        for _ in range(3):
            process.rounds._leaders._charge(1)
    network.run()
    assert [slot.step // 4 for slot, leader in network.deciders.items() if leader == 1] == [4, 5]


@pytest.mark.long
def test_short_climb_finds_no_strategy_beyond_the_budget():
    assert max(damage.stalls for damage, _ in climb(0, n=4, tries=8, turns=2)) <= 1
