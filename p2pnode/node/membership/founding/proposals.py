"""Finds the member that proposes the next experiment. The nodes are stopped meanwhile."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, P2PNodeError, in_lines
from p2pnode.monitoring.situation.advice import if_moved
from p2pnode.network.mesh import own_relay
from p2pnode.network.routes import Routes
from p2pnode.node.membership.founding.guest import Guest, NoAnswer
from p2pnode.node.membership.founding.host import open_port
from p2pnode.node.membership.founding.messages import MEMBERS_SECRET
from p2pnode.node.membership.founding.terms import Terms
from p2pnode.protocols.header import PeerId

_RETRY_S = 1.0

_RIVALS_S = 2.0
"""After the first proposal, the other members have so long to show theirs."""


async def find_proposal(
    genesis: Genesis,
    config: NodeConfig,
    key: NodeKey,
    members: Sequence[Member],
    patience_s: float,
    warn: Callable[[str], None],
    relays: Sequence[RelayUrl] = (),
    *,
    large_start: bool = False,
    home: Path | None = None,
) -> tuple[Member, Guest, Terms]:
    """The one of these members that has a proposal.

    Args:
        relays: where to look, besides the places on the members' cards.
        large_start: as for `Guest`.
        home: the folder that a remedy names.

    Raises:
        ConfigError: if several have one, or the only one is invalid.
        P2PNodeError: if none has one within `patience_s`.
    """
    names = [member.name for member in genesis.members]
    routes = Routes(PeerId(names.index(config.name)), genesis, config, key)
    ways = (routes.to(PeerId(names.index(member.name))) for member in members)
    guests = [
        Guest(key, MEMBERS_SECRET, way.key, way.address, (*relays, *way.relays), warn, large_start=large_start)
        for way in ways
    ]
    deadline, warned = time.monotonic() + patience_s, False
    while True:
        outcomes = list(zip(members, guests, await _ask_all(guests), strict=True))
        found = [(member, guest, one) for member, guest, one in outcomes if isinstance(one, Terms)]
        if len(found) > 1:
            rivals = " and ".join(member.name for member, *_ in found)
            raise ConfigError(
                f"{rivals} each propose an experiment",
                remedy="choose one by --from NAME",
                code="proposal.several-proposers",
            )
        if found:
            return found[0]
        if invalid := [(member.name, one) for member, _, one in outcomes if isinstance(one, ConfigError)]:
            text, remedy = in_lines([(f"{name}: {error.text}", error.remedy) for name, error in invalid])
            raise ConfigError(text, remedy=remedy, code=invalid[-1][1].code)
        if time.monotonic() >= deadline:
            obstacles = [
                (f"{member.name}: {one}", if_moved(home, member.name, cure) if one.may_be_a_move else cure)
                for member, _, one in outcomes
                if isinstance(one, NoAnswer) and (cure := one.obstacle_remedy) is not None
            ]
            propose = (
                "let one run `p2pnode next propose`, and repeat this command. If it proposes with --relay URL, add "
                "that here"
            )
            text, remedy = in_lines([("no member proposes an experiment", propose), *obstacles])
            raise P2PNodeError(text, remedy=remedy, code="proposal.none-made")
        if not warned:
            warned = True
            warn(f"no member proposes an experiment yet; waiting for {patience_s:g} s")
        await asyncio.sleep(_RETRY_S)


async def _ask_all(guests: Sequence[Guest]) -> list[Terms | P2PNodeError]:
    async def ask(guest: Guest) -> Terms | P2PNodeError:
        try:
            async with asyncio.timeout(None) as limit:
                limits.add(limit)
                try:
                    terms = await guest.offer(0)
                finally:
                    limits.remove(limit)
        except TimeoutError:
            return NoAnswer()
        except P2PNodeError as error:
            return error
        for other in limits:
            if other.when() is None:
                other.reschedule(asyncio.get_running_loop().time() + _RIVALS_S)
        return terms

    limits: set[asyncio.Timeout] = set()
    return await asyncio.gather(*map(ask, guests))


@contextmanager
def relaying(home: Home, genesis: Genesis, config: NodeConfig, key: NodeKey) -> Iterator[None]:
    """Inside, a thread serves this member's relay, if it has one: other sites may reach the proposer through it.

    Raises:
        ConfigError: if the port is taken.
    """
    if (relay := own_relay(home, genesis, config, key)) is None:
        yield
        return
    server, loop = open_port(config.listen), asyncio.new_event_loop()

    def run() -> None:
        with suppress(asyncio.CancelledError):
            loop.run_until_complete(serving)

    serving, thread = loop.create_task(relay.serve(server)), threading.Thread(target=run, name="relay", daemon=True)
    thread.start()
    try:
        yield
    finally:
        loop.call_soon_threadsafe(serving.cancel)
        thread.join()
        loop.close()
        server.close()
