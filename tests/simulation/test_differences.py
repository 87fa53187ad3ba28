"""Whole networks with a codec: a missing base costs only bytes, and no member can make those unbounded."""

from collections import Counter
from dataclasses import replace

import pytest

from p2pnode.arrays.vectors import digest_of
from p2pnode.network.codec import Available, Pull, Want
from p2pnode.node.events import Compute, OfferVector, SendTransfer, TransferMessage
from p2pnode.node.steps import delivery
from p2pnode.node.steps.supply import CREDIT_MAX, CREDIT_STEPS
from p2pnode.protocols.effects import Aggregate, Certificate
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.steps.effects import ComputeUpdate
from p2pnode.testbed.simulation import learners
from p2pnode.testbed.simulation.links import SteadyDelays
from p2pnode.testbed.simulation.network import SimulatedNetwork
from p2pnode.testbed.simulation.schedules import SCHEDULES
from p2pnode.testbed.simulation.speeds import Speeds
from p2pnode.testbed.simulation.sweep import Sweep, run_one

ATTACKS = (("alie=10", "equivocate"), ("withhold", "selective"), ("forge", "replay"), ("silent",), ("twins",))
BROADCASTS = ["signed-echo", pytest.param("reliable", marks=pytest.mark.nightly)]

SEED = 2
"""With this seed, the random vectors have no repeated values, so their codes have the usual size."""


class Network(SimulatedNetwork):
    """Steady nodes, the last f of which may attack. `events` has what happens when node 1 begins a step.

    A step's training takes a second, and a whole vector `whole_s`.
    """

    def __init__(self, steps, f=1, codec="int4", broadcast=None, attack=None, events=(), whole_s=0.1, sub_rounds=None):
        nodes, options = 4 * f + 1, (("patience", None), ("codec", codec))
        liars = f if attack else 0
        sweep = Sweep(nodes, liars, f, "trimmed", ((attack or "zero",),), ("random",), steps, options=options)
        scenario = replace(sweep, broadcast=broadcast, sub_rounds=sub_rounds).scenario(0)
        super().__init__(replace(scenario, placed=tuple(range(nodes - liars, nodes))), SEED)
        self.speeds, self._delays = Speeds(0.001, 0, dict.fromkeys(range(nodes), 1.0)), SteadyDelays(self.random, 0.1)
        self.events, self.whole_s = dict(events), whole_s
        self.sent, self.used, self.faults = [], {}, set()
        self.run()

    def whole(self, since=1):
        """Counts the whole vectors by sender and receiver."""
        return Counter((me, one.to) for me, one in self.sent if one.vector.itemsize == 4 and one.slot.step >= since)

    def _heal(self):
        pass

    def _perform(self, process, action):
        match action:
            case Compute(ComputeUpdate(step)) if process.member == 1 and step in self.events:
                self.at(self.now, self.events.pop(step), self)
            case Compute(Aggregate(gathered)) if gathered.slot.sub_round == 0:
                self.used[process.member, gathered.slot.step] = set(dict(gathered.values))
        super()._perform(process, action)

    def _send_vector(self, process, sent):
        self.sent.append((process.member, sent))
        super()._send_vector(process, sent)

    def _next_vector(self, process, source, link):
        if link.queue:
            seconds = self.whole_s * link.queue[0][1].nbytes / (4 * self.length)
            self.at(self.now + seconds, self._vector_arrives, process, source, link, link.epoch)

    def _record_fault(self, process, report):
        self.faults.add((report.peer, report.fault))
        super()._record_fault(process, report)


@pytest.fixture
def long_vectors(monkeypatch):
    monkeypatch.setattr(learners, "ROTATED_LENGTH", 1024)
    monkeypatch.setattr(delivery, "PUSHED_BYTES_MAX", 0)


pytestmark = pytest.mark.usefixtures("long_vectors")


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 30), marks=pytest.mark.nightly)], ids=str)
@pytest.mark.parametrize("broadcast", BROADCASTS)
@pytest.mark.parametrize(("codec", "sub_rounds"), [("int4", None), ("int8", 2), ("float32", 2)])
def test_network_keeps_every_guarantee(codec, sub_rounds, broadcast, seeds):
    sweep = Sweep(5, 1, 1, "trimmed", ATTACKS, tuple(SCHEDULES), 6, options=(("codec", codec),))
    sweep = replace(sweep, broadcast=broadcast, sub_rounds=sub_rounds).checked()
    assert [str(one.found) for seed in seeds for one in run_one(sweep, seed).broken] == []


@pytest.mark.parametrize("attack", [None, "alie"])
@pytest.mark.parametrize("broadcast", BROADCASTS)
def test_only_the_first_step_travels_whole(broadcast, attack):
    network = Network(5, broadcast=broadcast, attack=attack)
    assert (len(network.sent), network.whole()) == (5 * 20, {})
    assert all(len(origins) == 5 for origins in network.used.values())


@pytest.mark.parametrize(("codec", "broadcast"), [("int8", None), ("float32", None), ("float32", "reliable")])
def test_equal_aggregates_do_not_travel(codec, broadcast):
    network = Network(3, codec=codec, broadcast=broadcast, sub_rounds=2)
    assert Counter(one.slot.sub_round for _, one in network.sent) == {0: 3 * 20}


@pytest.mark.parametrize("codec", ["int8", "float32"])
def test_all_send_their_aggregates_once_liars_have_split_one_node_off(codec):
    class Splitting(Network):
        def _send(self, process, to, message, event):
            hides = process.member == 8 and isinstance(message, Certificate)
            super()._send(process, to[hides:], message, event)

    network = Splitting(4, 2, codec)
    assert {me for me, one in network.sent if one.slot == (3, 0, 1)} == set(range(9))
    assert codec == "float32" or not network.whole(since=3)


@pytest.mark.parametrize(("lost_steps", "whole"), [(2, 0), (6, 0), (20, 1)])
def test_lost_link_costs_the_missed_codes_or_one_whole_vector(lost_steps, whole):
    events = {2: lambda network: network.sever(0, 1), 2 + lost_steps: lambda network: network.connect(0, 1)}
    network = Network(lost_steps + 5, events=events)
    assert network.whole() == Counter({(0, 1): whole, (1, 0): whole})
    assert len(network.used[1, lost_steps + 4]) == 5


@pytest.mark.parametrize(("absence", "power_cut"), [(1, False), (1, True), (12, False)])
@pytest.mark.parametrize("broadcast", BROADCASTS)
def test_restarted_node_counts_again_though_a_whole_vector_takes_many_steps(broadcast, absence, power_cut):
    events = {4: lambda network: network.schedule_crash(0), 4 + absence: lambda network: network.restart(0, power_cut)}
    network = Network(absence + 24, broadcast=broadcast, events=events, whole_s=8)
    assert max(network.whole().values()) <= 2
    assert all(0 in pair for pair in network.whole())
    assert len(network.used[1, absence + 22]) == len(network.used[0, absence + 22]) == 5


def test_false_codes_are_the_fault_of_their_sender():
    class Falsifying(Network):
        def _perform(self, process, action):
            if isinstance(action, OfferVector) and process.member == 4 and (offer := action.offers[-1]).nbytes:
                codes = process.steps.vectors.codes[key := (offer.slot, offer.digest)]
                data = codes.data.copy()
                data[2:10] = 0x11
                process.steps.vectors.codes[key] = codes._replace(digest=digest_of(data), data=data)
                action = replace(action, offers=(replace(offer, codes=digest_of(data)),))
            super()._perform(process, action)

    network = Falsifying(2, attack="alie")
    assert network.faults == {(4, Fault.MALFORMED)}
    assert [network.used[me, 1] for me in range(4)] == [{0, 1, 2, 3}] * 4


@pytest.mark.parametrize("kind", [Pull, Want])
def test_member_that_asks_for_every_whole_vector_gets_few_even_on_new_links(kind):
    class Greedy(Network):
        def _deliver(self, process, source, payload, *rest):
            if process.member == 4 and isinstance(offer := getattr(payload, "message", None), Available):
                self._perform(process, SendTransfer(source, kind(offer.slot, offer.digest)))
            super()._deliver(process, source, payload, *rest)

    events = dict.fromkeys(range(3, 24, 3), lambda network: network.sever(0, 4) or network.connect(0, 4))
    network = Greedy(24, events=events)
    before_the_end = network.whole() - network.whole(since=20)  # A finished node grants credit by time.
    assert CREDIT_MAX <= before_the_end[0, 4] <= CREDIT_MAX + 24 // CREDIT_STEPS


def test_needed_member_gets_its_bases_after_any_number_of_restarts():
    def reboot(network):
        network.schedule_crash(0)
        network.restart(0)

    network = Network(12, attack="silent", events=dict.fromkeys(range(2, 11), reboot))
    assert network.whole()[1, 0] > CREDIT_MAX + 12 / CREDIT_STEPS
    assert network.used[1, 11] == {0, 1, 2, 3}


@pytest.mark.parametrize("broadcast", ["signed-echo", "reliable"])
def test_site_from_which_a_liar_withholds_its_codes_counts(broadcast):
    class Withholding(Network):
        def _send_vector(self, process, sent):
            if (process.member, sent.to) != (4, 0) or sent.slot.step < 2:
                super()._send_vector(process, sent)

    network = Withholding(8, broadcast=broadcast)
    assert all(0 in network.used[1, step] for step in range(8))


def test_offers_without_a_header_make_the_node_read_no_vector(monkeypatch):
    core = Network(3)._processes[0].core
    (slot, digest), *_ = core.engine.vectors.codes
    monkeypatch.setattr(core.engine.vectors, "get", lambda _: pytest.fail("a large vector may be on disk"))
    assert core.handle([TransferMessage(4, Available(slot, digest))], 100.0) == []
