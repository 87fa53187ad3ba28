"""After a change of members, `consensus` goes on from the last state, and the simulation notices if it cannot."""

import pytest

from p2pnode.protocols.rounds.handover import Handover
from p2pnode.protocols.rounds.peers import Vouches
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.rounds.changes import ChangingNetwork
from p2pnode.testbed.simulation.rounds.proposals import CHANGES, possible_changes
from p2pnode.testbed.simulation.schedules import SCHEDULES
from p2pnode.testbed.simulation.sweep import PARAMETERS_IN_TURN, ROUND_ATTACKS_IN_TURN, Sweep

SEEDS = 200
"""To search for a stall. A test's first seed has it, until the protocol's messages change."""

ATTACKS = tuple(attacks for attacks in ROUND_ATTACKS_IN_TURN if "twins" not in attacks)
HELPFUL = (("zero-steps",),)
"""Liars that take part in all rounds, so that these go on without a member that is cut off."""

NODES = {"join": 4, "expel": 4, "lower-f": 7}


def run(kind, seed, attacks=ATTACKS):
    n, schedule = NODES.get(kind, 5), list(SCHEDULES)[seed % len(SCHEDULES)]
    f = (n - 1) // 3
    sweep = Sweep(n, f, f, "consensus", attacks, (schedule,), 2, parameters=PARAMETERS_IN_TURN, changes=(kind,))
    network = ChangingNetwork(sweep.checked().scenario(seed), seed)
    network.run()
    return network


@pytest.mark.long
@pytest.mark.parametrize(("seed", "kind"), list(enumerate(CHANGES, 5)))
def test_next_network_continues_the_last_state(seed, kind):
    network = run(kind, seed)
    old, new = network.genesis, network.following.genesis
    staying = {member.public_key for member in new.members}
    assert network.moved.keys() == {one for one in network.scenario.honest if old.members[one].public_key in staying}
    assert network.following.finished == set(network.following.scenario.honest)
    assert new.first_step == network.decision.change.step


def test_product_says_which_changes_are_possible():
    assert possible_changes(5, 1, 1) == tuple(CHANGES)
    assert set(CHANGES) - set(possible_changes(4, 1, 1)) == {"leave"}
    assert set(CHANGES) - set(possible_changes(4, 0, 0)) == {"expel", "lower-f"}
    assert possible_changes(3, 1, 1) == ()


def stalls(kind, seed):
    try:
        run(kind, seed, HELPFUL)
    except Violation as violation:
        if violation.guarantee != "liveness":
            raise
        return True
    return False


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("kind", "first", "fault"),
    [
        ("join", 30, (Vouches, "left", lambda *_: None)),
        ("leave", 1, (Handover, "may_begin", lambda _, holders: len(holders) >= 4)),
    ],
    ids=["no vouch after leaving", "removed holders count"],
)
def test_weaker_handover_stalls_where_the_real_one_does_not(monkeypatch, kind, first, fault):
    with monkeypatch.context() as patch:
        patch.setattr(*fault)
        seed = next(seed for seed in range(first, SEEDS) if stalls(kind, seed))
    run(kind, seed, HELPFUL)
