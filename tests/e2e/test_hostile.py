"""A member floods a real node over real TLS, while four honest nodes go on learning.

All nodes and the attacker share this process, so the test measures the memory of the process.
"""

import asyncio
from contextlib import suppress

import pytest
import uvloop

from benchmarks.support.flood_client import FLOODS, Attacker
from benchmarks.support.memory import forget_peak, peak
from p2pnode.aggregation.rules import rotated
from p2pnode.node.runtime.build import build_node
from tests.loopback import LogBook, found_network, until

pytestmark = pytest.mark.long


MIB = 2**20
CAP = 48 * MIB
"""Limit for the growth during all floods. It is more than twice the usual growth."""

STEPS = 2
"""Steps that each honest node must take during a flood, and again after it."""

RUN_S = 120.0


def test_flooding_member_uses_bounded_memory_and_stops_no_honest_node(tmp_path, monkeypatch):
    # The rule would compile its kernel after about 60 steps, and the compiler's 33 MiB would count as a flood's.
    monkeypatch.setattr(rotated, "COMPILED_AFTER", 0)
    settings = {"steps": 10**6, "evaluate_every": 0, "checkpoint_every": 0, "ban_s": 0.0}
    genesis, homes = found_network(tmp_path, 5, 1, **settings)

    async def work():
        honest = [build_node(home, LogBook()) for home in homes[1:]]
        runs = [asyncio.create_task(node.run()) for node in honest]

        async def step(event):
            goal = STEPS + max(node.core.engine.position.step for node in honest)
            await until(lambda: min(node.core.engine.position.step for node in honest) >= goal, event, RUN_S)

        await step("a running network")
        before = forget_peak()
        for name, flood in FLOODS.items():
            attacker = Attacker(homes[0], genesis, victim=1)
            attack = asyncio.create_task(flood(attacker))
            await step(f"steps during {name}")
            with suppress(asyncio.TimeoutError, OSError):
                await asyncio.wait_for(attack, 1.0)
            await step(f"steps after {name}")
            attacker.leave()
            if before is not None:
                assert peak() - before < CAP, f"{name}: {(peak() - before) / MIB:.1f} MiB"
        assert all({peer for peer, _ in node.faults.faults} <= {0} for node in honest)
        for node in honest:
            node.stop()
        await asyncio.gather(*runs)

    uvloop.run(work())
