"""`steer-coin` tells each of its lies."""

from collections import defaultdict

import pytest

from p2pnode.protocols.rounds.effects import SendRound
from p2pnode.protocols.rounds.messages import CoinShares, WantSeeds
from p2pnode.testbed.simulation.rounds import network
from p2pnode.testbed.simulation.sweep import Sweep, run_one

pytestmark = pytest.mark.long


def test_shares_are_false_conflicting_early_or_withheld_and_seeds_are_requested(monkeypatch):
    shares, asked, perform = defaultdict(set), set(), network.RoundNetwork._perform

    def record(simulation, process, action):
        if process.member == 4 and isinstance(action, SendRound) and action.to:
            slot, body = action.message.slot, action.message.body
            if isinstance(body, CoinShares):
                shares[slot.step].add(body.shares)
            if isinstance(body, WantSeeds) and slot not in simulation.round_checks.choices:
                asked.add(slot.step)
        perform(simulation, process, action)

    monkeypatch.setattr(network.RoundNetwork, "_perform", record)
    options = (("secure_aggregation", True), ("shared_noise", True))
    assert not run_one(Sweep(5, 1, 1, "consensus", (("steer-coin",),), ("timely",), 4, options=options), 0).broken
    assert sorted(len(shares[step]) for step in range(4)) == [0, 1, 2, 4]
    assert asked == {0, 1, 2, 3}
