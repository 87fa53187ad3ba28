"""Real nodes lower an attacker's weight alike, keep its record through a change, and name no honest member."""

import pytest
import uvloop

from p2pnode.defence.stages import accounts
from p2pnode.monitoring.members.words import standing_out
from p2pnode.node.runtime.startup.judge_secret import SEEDED_NETWORK
from p2pnode.protocols.steps.effects import Ends
from p2pnode.testbed.attacks.byzantine_node import byzantine
from tests.loopback import found_network
from tests.nodes.test_changes import apply
from tests.nodes.test_rounds import run_beside
from tests.running_nodes import make

pytestmark = pytest.mark.long


def test_attackers_weight_stays_lowered_after_a_change(tmp_path, monkeypatch):
    monkeypatch.setattr(accounts, "_REPORTED_BELOW", 0.7)  # This attacker keeps about half of its weight.
    recipe = {"name": "consensus", "local_steps": 2, "outer_momentum": 0.9, "patience": 30.0}
    genesis, (*homes, attackers) = found_network(tmp_path, 5, 1, steps=10, recipe=recipe, training={"momentum": 0.0})
    monkeypatch.setenv(SEEDED_NETWORK, genesis.members[0].public_key)

    async def work(end=None):
        nodes = [make(home) for home in homes]
        attacker = make(attackers, byzantine(attackers, ["noise"], ["node4"]).tamper)
        for node in (*nodes, attacker) if end else ():
            node.core.handle([Ends(end, decided=True)], 0.0)
        await run_beside([attacker], nodes)
        (lowered,) = nodes[0].worker.lowered
        assert [node.worker.lowered for node in nodes] == [[lowered]] * 4
        return lowered

    before = uvloop.run(work(end=8))
    apply(genesis, [*homes, attackers], 8, steps=9)
    after = uvloop.run(work())
    assert (after["member"], after["cause"], after["rounds"]) == ("node4", "length", before["rounds"] + 1)


def test_calm_run_of_unlike_sites_names_nobody_although_the_judges_lower_some_a_little(tmp_path, monkeypatch):
    recipe = {"name": "consensus", "codec": "float32", "patience": 30.0}
    training = {"task": "digits", "alpha": 0.3, "local_batch": 32}
    genesis, homes = found_network(tmp_path, 5, 1, steps=30, recipe=recipe, training=training, scoring={"seed": 1})
    monkeypatch.setenv(SEEDED_NETWORK, genesis.members[0].public_key)
    verdicts, enter = [], accounts.Accounts.enter
    monkeypatch.setattr(accounts.Accounts, "enter", lambda *given: (verdicts.extend(given[-1]), enter(*given)))

    async def work():
        await run_beside([], nodes := [make(home) for home in homes])
        return nodes

    for node in uvloop.run(work()):
        assert (node.worker.lowered, standing_out(node.status()["account"])) == ([], [])
    assert any(verdicts)
