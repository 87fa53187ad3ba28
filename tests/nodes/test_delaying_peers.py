"""Attacks that only cost time or bytes work on real links, and real nodes lose no honest update to them."""

from collections import Counter

import pytest
import uvloop

from p2pnode.testbed.attacks.byzantine_node import byzantine
from tests.nodes.test_rounds import assert_one_certified_model, consensus, run_beside
from tests.running_nodes import make

pytestmark = pytest.mark.long


STEPS, VICTIM, ATTACKER = 3, 2, 3


def attacked(folder, *attacks):
    """The heads and whole transfers of each peer at the victim, and the attacker's links to it."""
    genesis, (*homes, home) = consensus(folder, 4, 1, STEPS)
    seen = Counter()

    def count(node, name):
        method = getattr(node, name)

        def counted(peer, *arguments):
            seen[name, peer] += 1
            return method(peer, *arguments)

        setattr(node, name, counted)

    async def work():
        nodes = [make(home) for home in homes]
        for name in ("admit_vector", "vector", "connected"):
            count(nodes[VICTIM], name)
        results = await run_beside([make(home, byzantine(home, attacks, ["node3"]).tamper)], nodes)
        assert not any(node.faults.faults for node in nodes)
        assert [results[0].aggregated[f"node{i}"] for i in range(3)] == [STEPS] * 3

    uvloop.run(work())
    assert_one_certified_model(genesis, homes)
    return seen


@pytest.mark.parametrize("attack", ["unfinished", "trickle"])
def test_victim_gets_a_slow_holders_update_from_others(tmp_path, attack):
    seen = attacked(tmp_path, attack)
    assert seen["vector", ATTACKER] < seen["admit_vector", ATTACKER]
    assert seen["vector", 0] + seen["vector", 1] >= 3 * STEPS


def test_flood_opens_new_links_and_late_member_claims_no_steps(tmp_path):
    assert attacked(tmp_path, "request-flood", "just-in-time=0.01", "zero-steps")["connected", ATTACKER] > 1
