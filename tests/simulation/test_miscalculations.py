"""Nodes that miscalculate never make the others give up the right state, and the search notices if they could."""

from collections import Counter

import pytest

from p2pnode.node.rounds.payloads import RoundWork
from p2pnode.protocols.rounds.peers import Vouches
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.schedules import SCHEDULES, TIMELY_SCHEDULE
from p2pnode.testbed.simulation.sweep import PARAMETERS_IN_TURN, Sweep
from tests.simulation.miscalculations import MiscalculatingNetwork

SCHEDULES_IN_TURN = (TIMELY_SCHEDULE, *SCHEDULES, TIMELY_SCHEDULE)


def search(seeds, nodes, f=0, liars=0):
    """Raises the first violation. Returns the kinds of outcomes that the runs had."""
    attacks, outcomes = (("false-state",), ("silent",)) if liars else ((),), Counter()
    sweep = Sweep(nodes, liars, f, "consensus", attacks, SCHEDULES_IN_TURN, 3, parameters=PARAMETERS_IN_TURN)
    for seed in seeds:
        network = MiscalculatingNetwork(sweep.scenario(seed), seed)
        network.run()
        outcomes += network.outcomes
    return set(outcomes)


def test_two_nodes_tie_and_neither_is_outvoted():
    assert search(range(13), 2) == {"tied", "failed"}


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "f", "liars"), [(3, 0, 0), (4, 0, 0), (4, 1, 1)])
def test_every_run_ends_with_the_right_model(nodes, f, liars):
    assert search(range(13), nodes, f, liars) >= {"outvoted", "tied"}


@pytest.mark.parametrize(
    ("owner", "name", "mutant"),
    [
        (Vouches, "vouched", lambda vouches, slot: next(iter(vouches.credible(slot)), None)),
        (Rounds, "_dispute", lambda *_: None),
        (RoundWork, "needed", property(lambda work: work.replica.saved)),
    ],
)
def test_search_notices_a_broken_rule(monkeypatch, owner, name, mutant):
    monkeypatch.setattr(owner, name, mutant)
    with pytest.raises(Violation):
        search(range(100), 2)
