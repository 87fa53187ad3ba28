"""Simulated rounds have the sizes, places and delays that their scenario names."""

import json
import shlex
from collections import defaultdict

import pytest
from typer.testing import CliRunner

from p2pnode.cli import app
from p2pnode.node.events import VectorSend
from p2pnode.protocols.rounds.effects import Receiving
from p2pnode.testbed.simulation.links import SteadyDelays
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.speeds import Speeds
from p2pnode.testbed.simulation.sweep import PARAMETERS_IN_TURN, PLACEMENTS_IN_TURN, Sweep, run_one
from tests.scenarios import sweep


class Watched(RoundNetwork):
    """An update of 10 million parameters takes 0.4 s. Notes each link's transfers and reports of progress."""

    _troubles = ("",)

    def __init__(self, *attacks, steps=1):
        scenario = sweep("consensus", attacks, "timely", steps=steps, parameters=(10**7,)).scenario(0)
        super().__init__(scenario, 0, self._note)
        self.speeds = Speeds(0.001, 0.4, dict.fromkeys(range(4), 1.0), timely=True)
        self._delays = SteadyDelays(self.random, 0.0)
        self.seconds, self.progress = defaultdict(list), defaultdict(list)

    def _note(self, one):
        if isinstance(one.payload, VectorSend) and one.payload.slot.exchange == 1:
            self.seconds[one.source, one.to].append(one.time - one.sent_at)

    def _enqueue(self, process, event):
        if isinstance(event, Receiving):
            self.progress[event.peer, process.member].append(event.filled)
        super()._enqueue(process, event)


def ran(*attacks, **options):
    network = Watched(*attacks, **options)
    network.run()
    return network


def test_transfer_reports_its_progress_in_nominal_bytes():
    network = ran()
    assert network.seconds[0, 1] == pytest.approx([0.4], abs=0.01)
    assert network.progress[0, 1] == pytest.approx([5_156_298 * part / 4 for part in (1, 2, 3)], abs=3)


def test_state_takes_as_much_longer_as_it_is_larger(monkeypatch):
    monkeypatch.setattr(Watched, "_troubles", ("joins",))
    longest = max(seconds for link in ran().seconds.values() for seconds in link)
    assert longest == pytest.approx(0.4 * 80e6 / 5_156_298, abs=0.01)


def test_attacks_on_transfers_slow_the_victims_link_only():
    trickle, unfinished = ran("trickle=2", steps=2), ran("unfinished")
    assert trickle.progress[3, 2][0] == pytest.approx(5_156_298 / 20, abs=2)
    assert min(unfinished.seconds[3, 2], default=9) > 1  # the rest follows in the next round, if there is one
    assert trickle.seconds[3, 0][:1] == unfinished.seconds[3, 0] == pytest.approx([0.4], abs=0.01)


def test_member_that_is_just_in_time_counts_and_costs_nearly_the_patience():
    calm, late = ran(), ran("just-in-time=0.8")
    slot = next(slot for slot in late.costs.seconds if slot.exchange == 1)
    assert late.round_checks.choices[slot].origins == (0, 1, 2, 3)
    assert 4 < late.costs.seconds[slot] - 1.4 < 5
    assert max(calm.costs.seconds.values()) < 1.5


def drawn(nodes, f):
    places, sizes = PLACEMENTS_IN_TURN, PARAMETERS_IN_TURN
    return Sweep(nodes, f, f, "consensus", (("stall",),), ("crash",), 2, placements=places, parameters=sizes)


def test_seeds_draw_the_places_of_colluders_and_small_retentions():
    scenarios = [drawn(7, 2).scenario(seed) for seed in range(20)]
    assert {(5, 6), (0, 3)} < {one.byzantine_members for one in scenarios}
    assert all(sorted(one.honest + one.byzantine_members) == list(range(7)) for one in scenarios)
    networks = [RoundNetwork(one, seed) for seed, one in enumerate(scenarios)]
    assert {1, 16} < {process.rounds.retention.rounds for one in networks for process in one._processes}


def test_printed_command_repeats_a_run_with_all_that_its_seed_drew():
    seed = next(seed for seed in range(99) if drawn(4, 1).scenario(seed).placement == "random")
    command = shlex.split(drawn(4, 1).scenario(seed).command(seed))
    result = json.loads(CliRunner().invoke(app, [*command[1:], "--json"]).stdout)
    assert result["trace_digest"] == run_one(drawn(4, 1), seed).trace_digest
