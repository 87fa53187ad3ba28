"""Moves the home of an unfinished, outdated run into the network that replaces it; see `p2pnode.legacy.upgrades`.

Only the genesis changes. The checkpoint, the journal, the privacy ledger, bans and proofs belong to the run, and the
node reads them as after any change of its network.
"""

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.monitoring.log import Log
from p2pnode.node.membership.decisions import latest_genesis, leave
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.network_name import network_name


def upgrade(home: Home, genesis: Genesis, log: Log) -> Genesis:
    """Upgrades the present run if it is outdated and unfinished, and returns its genesis. The caller holds the lock.

    A crash leaves the home in the old network or in the new one.

    Raises:
        ConfigError: if today's rules do not cover the network.
        DiskError: if the disk fails.
    """
    while genesis.is_outdated and not ended_outdated(home, genesis):
        following = genesis.upgraded()
        reason = _what_changes(genesis, following)  # It resolves the new rule, so it fails before any file changes.
        leave(home, genesis, following)
        log.warning("run upgraded", code="run.upgraded", reason=reason)
        genesis = latest_genesis(home, following)
    return genesis


def ended_outdated(home: Home, genesis: Genesis | None = None) -> bool:
    """Returns whether the home's run has ended under an outdated genesis. It then stays as it is.

    A result does not count if the home has upgraded this genesis, and the owner has put it back.
    """
    genesis = genesis or genesis_in(home.genesis)
    if genesis is None or not genesis.is_outdated or not home.result.exists():
        return False
    present = Runs(home).present
    return (
        present is not None and present.entry.is_of(genesis) and not home.ended_genesis(genesis.network.hex()).exists()
    )


def _what_changes(old: Genesis, new: Genesis) -> str:
    before, after = (one.resolved_recipe.exchanges[0].rule for one in (old, new))
    rule = "today's arithmetic" if before == after else f"the rule {after}, in place of {before}"
    if new.resolved_recipe.judges_work and not old.resolved_recipe.judges_work and new.recipe.name == "consensus":
        rule += ", for which each site also sends its opinions of the others"
    return (
        f"an earlier release began this run. It goes on with {rule}, as network {network_name(new.network)}, once "
        f"{new.committee.gather_quorum} of the {len(new.members)} sites have upgraded"
    )
