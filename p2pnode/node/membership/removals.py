"""Finds the members that the others have removed during a run, by the networks that a home has left."""

from contextlib import suppress
from itertools import pairwise

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.legacy.formats import NewerFormat
from p2pnode.node.endings.last_status import LastStatus
from p2pnode.node.membership.decisions import ended_networks
from p2pnode.outputs.account import RemovalJson


def removals(run: Home, genesis: Genesis) -> list[RemovalJson]:
    """Returns the removals that have led to this network, the earliest first.

    Args:
        run: the home with the files of this network's run.
    """
    ended, chain = {one.network.hex(): one for one in ended_networks(run)}, [genesis]
    while (previous := chain[0].previous) is not None and previous.network in ended:
        chain.insert(0, ended.pop(previous.network))
    seen = _last_seen(run, genesis) if len(chain) > 1 else {}
    return [
        {"name": member.name, "step": after.first_step, "observation": seen.get(member.name)}
        for before, after in pairwise(chain)
        for member in before.members
        if all(member.name != one.name for one in after.members)
    ]


def _last_seen(run: Home, genesis: Genesis) -> dict[str, str | None]:
    """Returns how each member stood out in the last saved status. Each status hands that on for the removed ones."""
    with suppress(NewerFormat):
        if (last := LastStatus.load(run, genesis)) is not None:
            account = last.status["account"]
            present = {one["name"]: one["observation"] for one in account["members"]}
            return present | {one["name"]: one["observation"] for one in account["removed"]}
    return {}
