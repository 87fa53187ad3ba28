"""Decides whether a home may enter a network. Every way into a network passes here.

Commands call it before they ask the owner, fetch weights, import a plug-in or replace a file. So it changes nothing,
needs no key, and imports no code that the genesis names.
"""

from collections.abc import Collection, Iterator, Mapping

from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.leave_one_out import belongs_to
from p2pnode.config.recipe import require_own_local_steps
from p2pnode.config.site import policy
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.config.site.weakening import weakened
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding, unless_bad
from p2pnode.node.membership.decisions import ended_networks
from p2pnode.node.membership.equivocators import expelled
from p2pnode.node.repetition import changed_sums, repetitions
from p2pnode.protocols.committee import f_after_expulsion
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.runs import Runs
from p2pnode.storage.signer import signed_steps
from p2pnode.system.files import exists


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
    runs = Runs(home) if exists(home.key) else None
    run = None if runs is None else runs.of(genesis)
    yield from policy.violations(config, genesis, 0 if run is None else len(expelled(run.files, genesis)))
    yield from _of_own_settings(config, genesis)
    if genesis.left_out is not None and run is None:
        yield from _of_main_run(runs, genesis)
    if runs is not None:
        yield from _of_history(runs, config, genesis)


def weakened_by_change(
    run: Home, config: NodeConfig, before: Genesis, after: Genesis, accused: Collection[Member] = ()
) -> Iterator[Finding]:
    """Yields the ways in which changes during this run protect the site less. `accused` is as for `expelled`.

    A member that leaves takes no protection away, except as in `changed_sums`. Nor does a lower f, as far as proven
    equivocators have left.
    """
    yield from changed_sums(run, before, after, accused)
    liars_gone = len(expelled(run, after, accused)) - len(expelled(run, before))
    for note in weakened(before, after, config):
        f_is_as_safe = after.f >= f_after_expulsion(before.f, liars_gone)
        if note.code == "weaker.members-gone" or (note.code == "weaker.f" and f_is_as_safe):
            continue
        if note.code == "weaker.f" and after.recipe.shared_noise:  # earlier releases can decide that
            text = f"f falls to {after.f} without a proof of equivocation, so the shared noise may not hide this site"
            remedy = (
                "if the members have expelled an equivocator, copy its two files from another site's folder evidence. "
                "Otherwise let all members upgrade, and begin a new run by `p2pnode next propose`"
            )
            yield Finding("privacy.lower-f", "bad", text, remedy)
        else:
            yield note


def keeps_privacy_ledger(home: Home, genesis: Genesis) -> bool:
    """Returns whether the home has a privacy budget to account for, of this network or of an earlier private one."""
    return genesis.training.privacy is not None or exists(home.privacy)


def _of_own_settings(config: NodeConfig, genesis: Genesis) -> Iterator[Finding]:
    if config.local_steps is not None:
        try:
            require_own_local_steps(config.local_steps, genesis.outline)
        except ConfigError as error:
            yield Finding.of("settings.local-steps", "bad", error)


def _of_main_run(runs: Runs | None, genesis: Genesis) -> Iterator[Finding]:
    """A run that leaves a site out must repeat a run of this home, or its model would say nothing about that one.

    An offer must also be the first run of its set. A proposer could otherwise pass over the run without itself.
    """
    known = (run.genesis for run in ([] if runs is None else runs.all) if not run.entry.deleted)
    if genesis.left_out_index != 0 or not any(main is not None and belongs_to(genesis, main) for main in known):
        yield Finding(
            "leave-one-out.other-main-run",
            "bad",
            "the network leaves a site out, but it does not begin the set of a run of this home: it must leave the "
            "first member out, and have that run's members and settings",
            "finish the main run at this site first. If you have, ask the proposer why the terms differ",
        )


def _of_history(runs: Runs, config: NodeConfig, genesis: Genesis) -> Iterator[Finding]:
    home, run = runs.home, runs.of(genesis)
    key, used_steps = signed_steps(home.journal)
    # The node follows a change that it knows of, and enters the next network instead.
    is_over = run is not None and exists(run.files.changes / genesis.network.hex())
    if not is_over and keeps_privacy_ledger(home, genesis):
        from p2pnode.node.runtime.private_run import conflicts  # it loads torch

        yield from conflicts(home, genesis, key, used_steps)
    last = genesis_in(home.genesis), None if runs.present is None else runs.present.genesis
    yield from _of_new_keys(runs, last[0], genesis, used_steps)
    before = next((one for one in last if one is not None and one.first_network != genesis.first_network), None)
    if before is not None:
        yield from weakened(before, genesis, config)
    if genesis.previous is not None and genesis.network not in used_steps:
        files = home if run is None else run.files
        known = [*ended_networks(files), *(one for one in last if one is not None)]
        if (accepted := _last_accepted(known, genesis, key, used_steps)) is not None:
            yield from weakened_by_change(files, config, accepted, genesis)
    yield from repetitions(runs, genesis, used_steps)


def _last_accepted(
    known: list[Genesis], genesis: Genesis, key: bytes, used_steps: Mapping[bytes, int]
) -> Genesis | None:
    """Returns the last network of this run in which the node has signed, or else the first one with its key.

    The home may have followed several changes since then, or have refused one of them.
    """
    earlier = [
        one
        for one in sorted(known, key=lambda one: (one.first_step, -one.f))
        if one.first_network == genesis.first_network
        and one.network != genesis.network
        and one.first_step <= genesis.first_step
        and any(member.public_key == key.hex() for member in one.members)
    ]
    return next((one for one in reversed(earlier) if one.network in used_steps), earlier[0] if earlier else None)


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
