"""Real nodes change their network while it learns."""

import asyncio
import shutil
from contextlib import suppress

import pytest
import uvloop

from p2pnode.config.changes import ChangeDocument
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.node.membership.joining import join
from p2pnode.node.membership.network_creation import create_home
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.storage.proposals import approve
from p2pnode.testbed.testnet.testnet import free_ports
from tests.loopback import SETTINGS, found_network, until
from tests.running_nodes import make, model, run_homes

pytestmark = pytest.mark.long


of_both_kinds = pytest.mark.parametrize(
    "recipe", [{}, {"name": "consensus", "local_steps": 1, "patience": 0.5}], ids=["trimmed", "consensus"]
)


class Member:
    """A home whose node follows the network through its changes, as `run_node` does."""

    def __init__(self, home):
        self.home = home
        self.result = None
        self.node = None
        self.life = None

    def start(self):
        self.life = asyncio.create_task(self._live())

    async def _live(self):
        while True:
            self.node = make(self.home)
            self.result = await self.node.run()
            if not self.node.move_on():
                return

    async def stop(self):
        self.node.stop()
        await self.life

    @property
    def genesis(self):
        return Genesis.load(self.home.genesis)

    def learns_in(self, genesis):
        core = self.node.core
        return core.party.network == genesis.network and core.engine.position.step > genesis.first_step + 2


async def change(members, **values):
    """Let these members decide a change, and return the genesis that follows once all learn with it."""
    follows = members[1]  # no test removes this one
    before = follows.genesis
    for member in members:
        approve(member.home, ChangeDocument(network=before.network.hex(), **values))
    await until(lambda: follows.genesis != before, "the network changes")
    after = follows.genesis
    await until(
        lambda: all(one.learns_in(after) for one in members if one.home.path.name in names(after)), "they learn"
    )
    return after


async def arrive(member):
    """Wait to be admitted, and take part at once: with one more away, the others need it."""
    genesis = await join(member.home, lambda: b"", lambda: None)
    member.start()
    return genesis


def names(genesis):
    return [member.name for member in genesis.members]


@of_both_kinds
def test_members_join_leave_and_come_back_while_the_network_learns(tmp_path, recipe):
    genesis, homes = found_network(tmp_path, 5, 1, steps=100_000, recipe=recipe, shutdown_grace_s=1.0)
    late, (port,) = Home(tmp_path / "late"), free_ports(1)
    card = create_home(late, "late", f"127.0.0.1:{port}", SETTINGS, f"127.0.0.1:{port}")
    genesis.save(late.genesis)

    async def work():
        *present, away, new = [Member(home) for home in (*homes, late)]
        for member in present:
            member.start()
        arriving = asyncio.create_task(arrive(new))
        joined = await change(present, add=(card,))
        assert await arriving == joined
        await until(lambda: new.node is not None and new.learns_in(joined), "the new member learns")
        faster = await change([*present, new], lr=0.1)
        assert (faster.training.lr, faster.first_step > joined.first_step) == (0.1, True)
        smaller = await change([*present, new], remove=("node0",))
        assert names(smaller) == ["node1", "node2", "node3", "node4", "late"]
        away.start()
        await until(lambda: away.node is not None and away.learns_in(smaller), "the one that was away comes back")
        assert away.genesis == smaller
        await until(lambda: present[0].result is not None, "the one that left has a result")
        assert present[0].result.steps == smaller.first_step
        for member in (*present, away, new):
            with suppress(asyncio.CancelledError):
                await member.stop()

    uvloop.run(work())


def test_finished_network_takes_more_steps_as_if_it_had_never_stopped(tmp_path):
    genesis, homes = found_network(tmp_path / "twice", 3, steps=4, shutdown_grace_s=30.0)
    _, straight = found_network(tmp_path / "once", 3, steps=8)

    async def work():
        await run_homes(straight)
        approve(homes[0], more := ChangeDocument(network=genesis.network.hex(), steps=8))
        await run_homes(homes)  # a proposal without a quorum holds up nobody
        approve(homes[1], more)
        members = [Member(home) for home in homes]
        for member in members:
            member.start()
        await asyncio.wait_for(asyncio.gather(*(member.life for member in members)), 60)
        assert {(one.genesis.first_step, one.result.steps) for one in members} == {(4, 8)}

    uvloop.run(work())
    assert abs(model(homes[2]) - model(straight[2])).max() < 1e-6


def test_member_that_lags_gets_the_last_state_from_one_holder_once_another_has_left(tmp_path, monkeypatch):
    recipe = {"name": "consensus", "local_steps": 1, "patience": 0.01}
    genesis, homes = found_network(tmp_path, 4, 1, steps=100_000, recipe=recipe)
    first, holder, lost, lagging = map(Member, homes)
    is_over = Rounds._is_over

    async def work():
        with monkeypatch.context() as patch:
            patch.setattr(Rounds, "_is_over", lambda rounds: rounds.party.me == 0 and is_over(rounds))
            for member in (first, holder, lost):
                approve(member.home, ChangeDocument(network=genesis.network.hex(), lr=0.001))
                member.start()
            await until(lambda: first.genesis != genesis, "the first has left")
            await asyncio.gather(holder.stop(), lost.stop())
        shutil.rmtree(holder.home.rounds)  # as if it had forgotten the early rounds
        holder.start()
        lagging.start()
        await until(lambda: first.learns_in(first.genesis), "the next network learns")
        await asyncio.gather(first.stop(), holder.stop(), lagging.stop())

    uvloop.run(work())
    assert lagging.node.worker.model_step > first.genesis.first_step >= 16
