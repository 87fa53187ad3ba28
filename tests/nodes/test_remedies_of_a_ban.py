"""Real nodes ban an equivocator and finish. Each side's log, status and `doctor` then name the ban."""

import asyncio

import pytest
import uvloop

from p2pnode.cli.operate.doctor import examine
from p2pnode.monitoring.activity import causes_of_waiting
from p2pnode.monitoring.situation.advice import why_waiting
from p2pnode.monitoring.situation.state import Situation
from p2pnode.testbed.attacks.byzantine_node import byzantine
from tests.loopback import found_network, until
from tests.p2pnode.monitoring.situation.test_advice import MENDS_THE_NETWORK
from tests.running_nodes import make, run_all

pytestmark = pytest.mark.long


@pytest.mark.parametrize("recipe", ["trimmed", "consensus"])
def test_both_sides_of_a_ban_are_told_of_it_until_after_the_run(tmp_path, recipe):
    _, homes = found_network(tmp_path, 5, 1, steps=20, recipe={"name": recipe}, ban_s=3600.0, shutdown_grace_s=3600.0)
    *honest, liar = (*map(make, homes[:4]), make(homes[4], byzantine(homes[4], ["equivocate"], ["node4"]).tamper))
    released = asyncio.Event()
    for node in honest:  # They stay until the liar has noticed, however fast the run is.

        async def stop_later(stop=node.mesh.stop):
            await released.wait()
            await stop()

        node.mesh.stop = stop_later

    async def work():
        lying, training = asyncio.create_task(liar.run()), asyncio.create_task(run_all(*honest))
        await until(lambda: all(link["refuses"] for link in liar.status()["links"]), "the refusals")
        during = await asyncio.to_thread(examine, homes[4], 5.0)
        released.set()
        await training
        await until(lambda: all(liar.mesh.peer_state(peer).absent for peer in range(4)), "the closed ports")
        status, after = liar.status(), await asyncio.to_thread(examine, homes[4], 5.0)
        liar.stop()
        await lying
        return status, during, after

    status, *examinations = uvloop.run(work())
    of_the_liar = [str(why_waiting(Situation.of(status))), *causes_of_waiting(status).values()]
    of_the_liar += [one.message for found in examinations for one in found if one.code in ("peer", "quorum")]
    assert len(of_the_liar) == 15
    assert all("banned" in text and not MENDS_THE_NETWORK.search(text) for text in of_the_liar), of_the_liar

    warnings = [one["reason"] for one in honest[0]._log.of("peer rarely counts") if one["peer"] == "node4"]
    assert warnings
    assert all("This node has banned it for equivocation" in text for text in warnings)
    found = {one.check: one for one in examine(homes[0], 5.0)}
    assert "this node has banned it" in found["peer node4"].text
    assert "it has finished" in found["run"].text
    assert not [one for one in found.values() if one.verdict == "bad" or MENDS_THE_NETWORK.search(one.message)]
