"""The default patience fits long rounds, and bounds what a Byzantine member costs."""

import pytest

from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.testbed.simulation import network as simulated
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.speeds import Speeds
from p2pnode.testbed.simulation.sweep import Sweep

pytestmark = pytest.mark.long


def plain(sweep):
    """The first run with nothing but training rounds, and without a joiner or a node that errs."""
    networks = (RoundNetwork(sweep.scenario(seed), seed) for seed in range(100))
    return next(one for one in networks if not (one._joins or one._errs_in or len(one._plan.update_bytes) > 1))


def run(monkeypatch, training_s, steps, attacks=(), **options):
    """The number of updates that count in each round, and its seconds."""
    monkeypatch.setattr(simulated, "HEAL_AT", 0.0)
    sweep = Sweep(4, len(attacks), 1, "consensus", (attacks,), ("random",), steps, options=tuple(options.items()))
    network = plain(sweep)
    network.speeds = Speeds(0.001, 0.001, dict(enumerate(training_s)))
    decided, counts, ends = network.round_checks.decided, {}, {-1: 0.0}

    def watch(me, slot, choice):
        decided(me, slot, choice)
        if slot.exchange == TRAINING:
            counts[slot.step], ends[slot.step] = len(choice.updates), network.now

    network.round_checks.decided = watch
    network.run()
    return list(counts.values()), [ends[step] - ends[step - 1] for step in counts]


def test_slower_site_counts_in_long_rounds_unless_a_short_patience_is_chosen(monkeypatch):
    assert run(monkeypatch, (60, 60, 60, 90), 4) == ([4] * 4, pytest.approx([90] * 4, abs=1))
    assert run(monkeypatch, (60, 60, 60, 90), 4, patience=4)[0] == [3] * 4
    assert run(monkeypatch, (60, 60, 60, 90), 4, patience=10)[0] == [4] * 4


@pytest.mark.parametrize(("work_s", "patience_s", "grace_s"), [(1, 5, 3.5), (60, 120, 62.5), (1000, 600, 600)])
def test_member_that_announces_and_never_delivers_costs_a_bounded_patience_rarely(
    monkeypatch, work_s, patience_s, grace_s
):
    _, seconds = run(monkeypatch, (work_s, work_s, work_s, 0), 10, ("slow-drip",))
    waits = {0: patience_s, 1: patience_s, 2: grace_s, 8: patience_s}
    assert seconds == pytest.approx([work_s + waits.get(step, 0) for step in range(10)], abs=1)
