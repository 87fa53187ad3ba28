"""After a change of members, `consensus` goes on from the last state, and the simulation notices if it cannot."""

import pytest

from p2pnode.protocols.rounds.handover import Handover
from p2pnode.protocols.rounds.peers import Vouches
from p2pnode.testbed.simulation.invariants import Violation
from tests.simulation.handover import KINDS, run

SEEDS = range(6, 200)
"""To search for a stall. The first one has it, until the protocol's messages change."""


@pytest.mark.parametrize(("seed", "kind"), list(enumerate(KINDS, 5)))
def test_next_network_continues_the_last_state(seed, kind):
    run(kind, seed)


def stalls(kind, seed):
    try:
        run(kind, seed)
    except Violation as violation:
        if violation.guarantee != "liveness":
            raise
        return True
    return False


@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        ("one joins", (Vouches, "left", lambda *_: None)),
        ("one leaves", (Handover, "may_begin", lambda _, holders: len(holders) >= 4)),
    ],
    ids=["no vouch after leaving", "removed holders count"],
)
def test_weaker_handover_stalls_where_the_real_one_does_not(monkeypatch, kind, fault):
    with monkeypatch.context() as patch:
        patch.setattr(*fault)
        seed = next(seed for seed in SEEDS if stalls(kind, seed))
    run(kind, seed)
