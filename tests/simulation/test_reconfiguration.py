"""Tests reconfiguration under faults and lies. `scripts/soak reconfiguration` runs more seeds."""

import pytest

from tests.simulation.reconfiguration import Consortium

pytestmark = pytest.mark.long


SEEDS = 100


def test_members_decide_one_end_whatever_liars_and_the_network_do():
    runs = [Consortium(seed).run() for seed in range(SEEDS)]
    ballots = {member.memory.decision.ballot for run in runs for member in run.members.values()}
    assert len(ballots) > 3
    assert any(member.life for run in runs for member in run.members.values())
    assert len({change.document for run in runs for change in run.outcomes}) > 2
