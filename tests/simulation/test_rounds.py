"""Rounds keep their guarantees under attacks and faults, and the simulator notices quorums that are wrong by one."""

import pytest

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.rounds.messages import UnionOffer
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.schedules import SCHEDULES, TIMELY_SCHEDULE
from p2pnode.testbed.simulation.sweep import PARAMETERS_IN_TURN, PLACEMENTS_IN_TURN, ROUND_ATTACKS_IN_TURN, Sweep

ALL_SCHEDULES = (*SCHEDULES, TIMELY_SCHEDULE)


def run(seeds, attacks=ROUND_ATTACKS_IN_TURN, schedules=ALL_SCHEDULES, nodes=4, f=1, steps=4, **drawn):
    """Raises the first violation. Returns how often nodes fetched a state."""
    sweep, adoptions = Sweep(nodes, f, f, "consensus", attacks, schedules, steps, **drawn), 0
    for seed in seeds:
        network = RoundNetwork(sweep.scenario(seed), seed)
        network.run()
        adoptions += network.round_checks.adoptions
    return adoptions


@pytest.mark.long
@pytest.mark.parametrize(
    ("nodes", "f", "steps", "every"), [(4, 1, 4, 5), (7, 2, 3, 23), pytest.param(4, 1, 4, 1, marks=pytest.mark.nightly)]
)
def test_rounds_keep_their_guarantees_under_all_attacks_and_schedules(nodes, f, steps, every):
    combinations = len(ROUND_ATTACKS_IN_TURN) * len(ALL_SCHEDULES)
    drawn = {"placements": PLACEMENTS_IN_TURN, "parameters": PARAMETERS_IN_TURN}
    assert run(range(0, combinations, every), nodes=nodes, f=f, steps=steps, **drawn) > 0


@pytest.mark.parametrize(
    ("quorum", "error", "attack", "broken", "first"),
    [
        ("echo_quorum", -1, "equivocate", "consistency|one history|quorum", 0),
        ("echo_quorum", +1, "silent", "liveness", 0),
        ("gather_quorum", -1, "censor", "inclusion|quorum", 23),
        ("gather_quorum", +1, "silent", "liveness", 0),
        ("ready_amplification_quorum", -1, "false-state", "one model|liveness", 36),
        ("ready_amplification_quorum", +1, "silent", "liveness|one model", 0),
    ],
)
def test_quorum_that_is_wrong_by_one_is_caught(monkeypatch, quorum, error, attack, broken, first):
    right = getattr(Committee, quorum).fget
    monkeypatch.setattr(Committee, quorum, property(lambda committee: right(committee) + error))
    with pytest.raises(Violation) as caught:
        run(range(first, first + 100), ((attack,),))
    assert caught.value.guarantee in broken.split("|")


def test_leader_can_censor_if_offers_are_not_checked(monkeypatch):
    monkeypatch.setattr(UnionOffer, "holds", lambda *_: True)
    with pytest.raises(Violation) as caught:
        run(range(100), (("censor",),))
    assert caught.value.guarantee in ("inclusion", "quorum")


@pytest.mark.long
def test_memory_is_bounded_only_because_nodes_forget_old_rounds(monkeypatch):
    run([0], steps=50)
    monkeypatch.setattr("p2pnode.protocols.rounds.sequence.Rounds._forget", lambda *_: None)
    with pytest.raises(Violation, match="memory"):
        run([0], steps=50)
