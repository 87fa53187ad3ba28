"""Remembers whose masked updates a run may have summed before an upgrade; see `p2pnode.node.rounds.upgrade_gate`.

A sum is opened only after its round is decided. A quorum has then committed to its members, and has stored that vote.
The log of rounds drops the votes of an earlier network when the node starts, so the members are copied before.
"""

from pydantic import TypeAdapter, ValidationError

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import Format
from p2pnode.node.membership.decisions import ended_networks
from p2pnode.node.runtime.startup.unsaved_work import logged_votes
from p2pnode.storage.homes.home_files import write
from p2pnode.storage.homes.run_files import about
from p2pnode.system.files import exists
from p2pnode.system.json_text import dump_json

SUMS = Format("sums")

_BY_STEP = TypeAdapter(dict[int, list[str]])


def earlier_sums(home: Home, genesis: Genesis) -> dict[int, list[str]]:
    """Returns the names of the members in each round that may have been summed before an upgrade, by step.

    Call it before the log of rounds is recovered. It is safe to repeat the call, also after a crash.

    Raises:
        ConfigError: if the stored record is damaged.
        DiskError: if the disk fails.
    """
    path = home.changes / "sums.json"
    try:
        stored = _BY_STEP.validate_python(SUMS.content(about(path), path).get("rounds") if exists(path) else {})
    except ValidationError as error:
        raise ConfigError(f"{path}: damaged", remedy="copy it from another site", code="run.damaged-sums") from error
    if not genesis.is_upgrade:
        return stored
    assert genesis.previous is not None
    sums = dict(stored)
    members_of = {one.network.hex(): one.members for one in ended_networks(home)}
    members_of[genesis.previous.network] = genesis.members
    for network, step, votes in logged_votes(home):
        chosen = votes.decision or votes.lock
        if chosen is not None and network != genesis.network.hex() and network in members_of:
            sums[step] = [members_of[network][origin].name for origin in chosen.change.origins]
    if sums != stored:
        write(
            home, path, dump_json({"version": SUMS.version, "rounds": {str(step): sums[step] for step in sums}}) + "\n"
        )
    return sums
