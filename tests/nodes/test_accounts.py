"""Real nodes lower an attacker's weight alike, keep its accounts through a change, and say so."""

import pytest
import uvloop

from p2pnode.cli.inspect import report
from p2pnode.protocols.steps.effects import Ends
from p2pnode.testbed.attacks.byzantine_node import byzantine
from tests.loopback import found_network
from tests.nodes.test_changes import apply
from tests.nodes.test_rounds import run_beside
from tests.running_nodes import make

pytestmark = pytest.mark.long


def test_attackers_weight_stays_lowered_after_a_change_and_the_report_says_why(tmp_path):
    recipe = {"name": "consensus", "local_steps": 2, "outer_momentum": 0.9, "patience": 30.0}
    genesis, (*homes, attackers) = found_network(tmp_path, 5, 1, steps=10, recipe=recipe, training={"momentum": 0.0})

    async def work(end=None):
        nodes = [make(home) for home in homes]
        attacker = make(attackers, byzantine(attackers, ["ipm=10"], ["node4"]).tamper)
        for node in (*nodes, attacker) if end else ():
            node.core.handle([Ends(end, decided=True)], 0.0)
        await run_beside([attacker], nodes)
        (lowered,) = nodes[0].worker.lowered
        assert [node.worker.lowered for node in nodes] == [[lowered]] * 4
        return lowered

    before = uvloop.run(work(end=8))
    apply(genesis, [*homes, attackers], 8, steps=9)
    after = uvloop.run(work())
    assert (after["member"], after["cause"], after["rounds"]) == ("node4", "sway", before["rounds"] + 1)
    page = report.write(homes[0].path).read_text()
    assert f"node4 had a lowered standing in {after['rounds']} rounds" in page
    assert "This proves no attack" in page
