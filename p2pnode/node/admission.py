"""Decides whether a home may enter a network. Every way into a network passes here.

Commands call it before they ask the owner, fetch weights, import a plug-in or replace a file. So it changes nothing,
needs no key, and imports no code that the genesis names.
"""

from collections.abc import Iterator, Mapping

from p2pnode.config import policy
from p2pnode.config.genesis import Genesis
from p2pnode.config.home import Home
from p2pnode.config.node_config import NodeConfig
from p2pnode.config.recipe import require_own_local_steps
from p2pnode.config.weakening import weakened
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding, unless_bad
from p2pnode.node.repetition import repetitions
from p2pnode.storage.run_files import genesis_in
from p2pnode.storage.runs import Runs
from p2pnode.storage.signer import signed_steps


def admit(home: Home, config: NodeConfig, genesis: Genesis) -> list[Finding]:
    """The notes for the owner, if the home may enter.

    Raises:
        ConfigError: with all reasons why it may not.
        JournalError: as `findings`.
    """
    return unless_bad(findings(home, config, genesis))


def findings(home: Home, config: NodeConfig, genesis: Genesis) -> Iterator[Finding]:
    """What forbids this home to enter the network, and where that protects it less than its last one.

    Args:
        home: it need not exist yet.
        config: its settings, as they will be in that network.
        genesis: the home's own, or an offer in which other sites have placeholder keys.

    Raises:
        JournalError: if the home's record of signatures is lost or damaged, so that it can enter no network.
    """
    yield from policy.violations(config, genesis)
    yield from _of_own_settings(config, genesis)
    if home.key.exists():
        yield from _of_history(home, config, genesis)


def _of_own_settings(config: NodeConfig, genesis: Genesis) -> Iterator[Finding]:
    if config.local_steps is not None:
        try:
            require_own_local_steps(config.local_steps, genesis.outline)
        except ConfigError as error:
            yield Finding.of("settings.local-steps", "bad", error)


def _of_history(home: Home, config: NodeConfig, genesis: Genesis) -> Iterator[Finding]:
    runs, (key, used_steps) = Runs(home), signed_steps(home.journal)
    run = runs.of(genesis)
    # The node follows a change that it knows of, and enters the next network instead.
    is_over = run is not None and (run.files.changes / genesis.network.hex()).exists()
    if not is_over and (genesis.training.privacy is not None or home.privacy.exists()):
        from p2pnode.node.runtime.private_run import conflicts  # it loads torch

        yield from conflicts(home, genesis, key, used_steps)
    last = genesis_in(home.genesis), None if runs.present is None else runs.present.genesis
    yield from _of_new_keys(runs, last[0], genesis, used_steps)
    before = next((one for one in last if one is not None and one.first_network != genesis.first_network), None)
    if before is not None:
        yield from weakened(before, genesis, config)
    yield from repetitions(runs, genesis, used_steps)


def _of_new_keys(
    runs: Runs, present: Genesis | None, genesis: Genesis, used_steps: Mapping[bytes, int]
) -> Iterator[Finding]:
    """A site with a new home has no record of what its data have spent. Only its earlier peers know of those runs."""
    known = set() if present is None else {member.public_key for member in present.members}
    new = {member.name: member.public_key for member in genesis.members if member.public_key not in known}
    sent = [one for run in runs.all if (one := run.genesis) and used_steps.keys() & {one.network, one.first_network}]
    names = {
        member.name
        for one in sent
        if one.training.privacy is not None or genesis.training.privacy is not None
        for member in one.members
        if new.get(member.name, member.public_key) != member.public_key
    }
    if names:
        text = f"a new home of {', '.join(sorted(names))} would not count what earlier runs have revealed of its data"
        remedy = "tell a site that has lost its home to bring only data that no other run has seen"
        yield Finding("privacy.new-key", "note", text, remedy)
