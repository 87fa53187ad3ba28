"""Moves the home of an unfinished, outdated run into the network that replaces it; see `p2pnode.legacy.upgrades`.

The genesis and the owner's approvals change. The checkpoint, the journal, the privacy ledger, bans and proofs
belong to the run, and the node reads them as after any change of its network.
"""

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.monitoring.log import Log
from p2pnode.node.membership.decisions import latest_genesis, leave
from p2pnode.node.runtime.startup.unsaved_work import keep_last_model, unsaved_rounds
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.runs import Runs
from p2pnode.storage.proposals import approve, approved
from p2pnode.system.files import exists
from p2pnode.system.network_name import network_name
from p2pnode.system.user_text import quoted


def upgrade(home: Home, genesis: Genesis, log: Log) -> Genesis:
    """Upgrades the present run if it is outdated and unfinished, and returns its genesis. The caller holds the lock.

    A crash leaves the home in the old network, in the new one, or in an outdated one between them.

    Raises:
        ConfigError: if today's rules do not cover the network, or the upgrade would lose private rounds.
        DiskError: if the disk fails.
    """
    reason = None
    while genesis.is_outdated and not ended_outdated(home, genesis):
        following = genesis.upgraded()
        # This resolves the new rule, so it fails before any file changes.
        reason = reason or _what_changes(genesis, following.up_to_date)
        _require_saved(home, genesis)
        keep_last_model(home, genesis)
        _approve_again(home, genesis, following)
        leave(home, genesis, following)
        if not following.is_outdated:
            log.warning("run upgraded", code="run.upgraded", reason=reason)
            reason = None
        genesis = latest_genesis(home, following)
    return genesis


def ended_outdated(home: Home, genesis: Genesis | None = None) -> bool:
    """Returns whether the home's run has ended under an outdated genesis. It then stays as it is.

    A result does not count if the home has upgraded this genesis, and the owner has put it back.
    """
    genesis = genesis or genesis_in(home.genesis)
    if genesis is None or not genesis.is_outdated or not exists(home.result):
        return False
    present = Runs(home).present
    return (
        present is not None and present.entry.is_of(genesis) and not exists(home.ended_genesis(genesis.network.hex()))
    )


def _require_saved(home: Home, genesis: Genesis) -> None:
    """A crash has left these rounds only as masked updates. They cannot be replayed here, nor be trained again."""
    is_hidden = genesis.recipe.secure_aggregation and genesis.training.privacy is not None
    if is_hidden and len(rounds := unsaved_rounds(home, genesis.network.hex())) > 1:
        raise ConfigError(
            f"home {home.path}: its node has crashed, and an upgrade would lose the rounds {min(rounds) + 1} to "
            f"{max(rounds) + 1}, whose privacy budget is spent",
            remedy=f"with the release that began the run, start `p2pnode run {quoted(home.path)}`, and stop it by "
            "Ctrl-C once it has reached that round. Then start it with this release",
            code="run.unsaved-private-rounds",
        )


def _approve_again(home: Home, old: Genesis, new: Genesis) -> None:
    """Lets the owner's approvals count in the new network, also those of a change that was about to take effect."""
    for change in approved(home, lambda _path, _why: None).values():
        keeps_meaning = old.training.lr == new.training.lr or (change.lr is None and change.momentum is None)
        if change.network == old.network.hex() and keeps_meaning:
            steps = change.steps and change.steps + new.training.steps - old.training.steps  # Newton's method gets more
            approve(home, change.model_copy(update={"network": new.network.hex(), "steps": steps}))


def _what_changes(old: Genesis, new: Genesis) -> str:
    before, after = (one.resolved_recipe.exchanges[0].rule for one in (old, new))
    rule = f"today's arithmetic of the rule {after}" if before == after else f"the rule {after}, in place of {before}"
    if new.resolved_recipe.judges_work and not old.resolved_recipe.judges_work and new.recipe.name == "consensus":
        rule += ", for which each site also sends its opinions of the others"
    return (
        f"an earlier release began this run. It goes on with {rule}, as network {network_name(new.network)}, once "
        f"{new.committee.gather_quorum} of the {len(new.members)} sites have upgraded"
    )
