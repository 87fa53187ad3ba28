"""Tests the cost formulas against simulated runs."""

import pytest

from p2pnode.testbed.simulation.cost import fault_free_cost
from p2pnode.testbed.simulation.learners import LENGTH
from p2pnode.testbed.simulation.network import SimulatedNetwork
from p2pnode.testbed.simulation.process import Disk
from tests.scenarios import scenario, use_links

pytestmark = pytest.mark.long


CASES = [
    ("plain", 4),
    ("shown", 6),
    ("signed-echo", 4),
    ("reliable", 4),
    ("dsgd", 3),
    ("trimmed", 5),
    ("monna", 6),
    ("jungle-rb", 4),
    ("jungle-rb", 5),
    ("jungle-mda", 7),
]


@pytest.fixture(autouse=True)
def single_signatures(monkeypatch):
    """The formulas count these. The planner adds what batch signatures cost."""
    monkeypatch.setattr(Disk, "sign_batch", lambda self, claims: None)


def cost(recipe, nodes, seed=0, **chosen):
    """(formula, messages and bytes of a run)"""
    f = 0 if recipe == "dsgd" else 1
    plan = scenario(recipe, nodes=nodes, f=f, steps=3, **chosen)
    network = SimulatedNetwork(plan, seed)
    network.run()
    return fault_free_cost(plan, network.length), network.messages, network.bytes


@pytest.mark.parametrize("delays", [lambda random: [1.0], lambda random: [random.uniform(0.0, 1.0)]])
@pytest.mark.parametrize(("recipe", "nodes"), CASES)
def test_run_with_equal_links_matches_the_formula(monkeypatch, delays, recipe, nodes):
    use_links(monkeypatch, delays)
    formula, messages, sent = cost(recipe, nodes)
    assert messages == formula.messages
    assert sent == pytest.approx(formula.bytes, rel=0.001)


@pytest.mark.parametrize("wire", ["bfloat16", "float16"])
def test_two_byte_floats_halve_the_vector_traffic(monkeypatch, wire):
    use_links(monkeypatch)
    whole, half = (cost("trimmed", 5, rule="trimmed-mean", options=(("wire", one),)) for one in ("float32", wire))
    assert half[1] == whole[1]
    assert half[2] == pytest.approx(half[0].bytes, rel=0.001)
    vectors = 3 * 5 * 4  # steps, ordered pairs
    assert whole[2] - half[2] == whole[0].bytes - half[0].bytes == vectors * 2 * LENGTH


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("recipe", "nodes"), [("trimmed", 5), ("jungle-rb", 4)])
def test_slow_nodes_skip_a_few_echoes(monkeypatch, recipe, nodes, seed):
    use_links(monkeypatch, lambda random: [random.expovariate(1.0)])
    formula, messages, sent = cost(recipe, nodes, seed)
    assert messages == pytest.approx(formula.messages, rel=0.02)
    assert sent == pytest.approx(formula.bytes, rel=0.02)


def test_formula_matches_a_count_by_hand():
    """n=4 with reliable broadcast: 36 messages to set up links, 3 proposals, 12 echoes, 12 readies, and 3 vectors."""
    counted = fault_free_cost(scenario("reliable"), 3)
    assert counted.messages == 36 + 3 + 12 + 12
    assert fault_free_cost(scenario("reliable"), 103).bytes - counted.bytes == 3 * 400
    assert fault_free_cost(scenario("signed-echo"), 3).messages == 36 + 3 + 3 + 3
    assert fault_free_cost(scenario("plain"), 3).messages == 36 + 3
    assert fault_free_cost(scenario("trimmed", nodes=5, steps=6), 3).messages == 60 + 6 * 5 * 3 * 4


class CountedVectors(SimulatedNetwork):
    """Counts the vectors that honest nodes send."""

    sent = 0.0

    def _send_vector(self, process, sent):
        if process.member in self._honest:
            self.sent += 1 - sent.offset / sent.vector.nbytes
        super()._send_vector(process, sent)


def vectors_sent(recipe, nodes, attack):
    plan = scenario(recipe, (attack,), nodes=nodes, steps=12)
    banning = (network for seed in range(99) if (network := CountedVectors(plan, seed))._ban_s == 60.0)
    network = next(banning)
    network.run()
    return network.sent


@pytest.mark.parametrize(("recipe", "nodes"), [("trimmed", 5), ("jungle-rb", 4)])
def test_a_liar_makes_honest_nodes_send_at_most_a_tenth_more_vectors(recipe, nodes):
    """An equivocator costs each of them some vectors, until they have the proof and ban it.

    After each ban it connects again, and gets none of the older vectors.
    """
    least = vectors_sent(recipe, nodes, "silent")
    for attack in ("dissensus", "equivocate", "forge"):
        assert vectors_sent(recipe, nodes, attack) <= 1.1 * least, attack
