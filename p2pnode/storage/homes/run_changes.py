"""Begins, resumes, continues and deletes the runs of a home. The caller holds the home's lock.

To change runs, the home moves the present run's files to its folder, names the next run in the index, and moves that
run's files up. Only the index says whose the files at the top are, so after a crash any run can be taken up. No file of
a run is overwritten. The journal and `privacy.json` belong to the site, and nothing here touches them.

Every function raises DiskError if the disk fails.
"""

import time
from collections.abc import Callable
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, disk_errors
from p2pnode.storage.homes.home_files import copy, move, remove, same, set_aside, write
from p2pnode.storage.homes.run_files import NAMES, files_in, genesis_in, network_of, step_of
from p2pnode.storage.homes.run_index import Entry, Index
from p2pnode.storage.homes.runs import Run, Runs
from p2pnode.storage.signer import signed_networks
from p2pnode.system.files import sync

_SETTINGS_OF_A_RUN = ("task", "table", "test_table", "data_dir")
"""The entries of `node.toml` that say what a run trains on."""

_OUTLAST_DELETION = (NAMES.evidence.name, NAMES.votes.name, NAMES.changes.name)
"""Proofs against peers, and what the node must remember if it rejoins the run."""


def take_up(home: Home, genesis: Genesis, note: Callable[[str], object] = lambda _: None) -> None:
    """Make the run of this genesis the present one. `note` is told where files went. Repeatable.

    Raises:
        ConfigError: as `require_resumable`.
    """
    runs = _migrated(home)
    _require_resumable(runs, genesis)
    _take_up(runs, genesis, note)


def replace_genesis(home: Home, genesis: Genesis, start: Path | None) -> None:
    """Give a home this genesis, and a copy of these initial weights or none. It may have had none. Repeatable.

    Raises:
        ConfigError: as `require_resumable`, before the genesis is replaced.
    """
    keep_present(home)
    runs = Runs(home)
    _require_resumable(runs, genesis)
    run = _take_up(runs, genesis, lambda _: None)
    if home.start.exists() and not run.kept.config.exists() and not (start and same(start, home.start)):
        if any(same(home.start, other.kept.start) for other in runs.all):
            remove(home.start)
        else:
            set_aside(home.start)
    if start is not None and not home.start.exists():
        copy(home, start, home.start)
    write(home, home.genesis, genesis.text)


def rejoin(home: Home, genesis: Genesis) -> int:
    """Take up a run that the home has lost, so that the node takes the model from its peers. Returns its number."""
    return _take_up(_migrated(home), genesis, lambda _: None).number


def require_resumable(home: Home, genesis: Genesis) -> None:
    """Check that the node can take part in the run of this genesis. It changes nothing.

    Raises:
        ConfigError: if the node has signed in this run and its files are gone, the run has gone past this genesis, or
            `node.toml` is set for another run.
    """
    _require_resumable(Runs(home), genesis)


def keep_inputs(home: Home, genesis: Genesis) -> None:
    """Copy genesis, initial weights and settings to the present run's folder, once the node has accepted them."""
    run = Runs(home).present
    assert run is not None
    _keep_genesis(run, genesis)
    if home.start.exists():
        copy(home, home.start, run.kept.start)
    copy(home, home.config, run.kept.config)


def keep_present(home: Home) -> None:
    """Call it before replacing genesis, initial weights or settings: an earlier release made no copies of them."""
    run, genesis = _migrated(home).present, genesis_in(home.genesis)
    if run is not None and genesis is not None and run.entry.is_of(genesis) and not run.kept.config.exists():
        keep_inputs(home, genesis)


def continue_run(home: Home, genesis: Genesis, following: Genesis) -> None:
    """Let the present run go on in the next network. If it had finished, its folder keeps that model and result."""
    run = Runs(home).present
    assert run is not None
    _reopen(run, genesis, following)
    _keep_genesis(run, following)


def paused_networks(home: Home) -> set[bytes]:
    """The networks of the unfinished runs that the home has left."""
    paused = [run for run in Runs(home).all if not (run.present or run.entry.deleted or run.finished)]
    return {run.genesis.network if run.genesis else bytes.fromhex(run.entry.network or "") for run in paused}


def delete(home: Home, number: int) -> Run:
    """Delete the models, results and records of a run. Its number is never used again. Repeatable.

    Raises:
        ConfigError: if there is no such run.
    """
    Runs(home).numbered(number, "--delete")
    keep_present(home)
    runs, given = Runs(home), genesis_in(home.genesis)
    run = runs.numbered(number, "--delete")
    needed = given is not None and not run.entry.is_of(given) and _start_digest(given) == _start_digest(run.genesis)
    if run.present and not needed and same(home.start, run.kept.start):
        remove(home.start)
    move(home, run.at_top, home.path, run.folder)
    deleted = run.entry.model_copy(update={"deleted": True})
    runs.index.having(deleted, present=None if run.present else runs.index.present).save(home)
    _empty(run)
    return run


def _migrated(home: Home) -> Runs:
    """The runs, once the index is on disk, and only the present run has files at the top of the home."""
    runs = Runs(home)
    if runs.index == Index.load(home):
        with disk_errors(home.path):
            sync(home.path)  # a killed process may have left an index that is readable but not durable
    else:
        runs.index.save(home)
    for run in runs.all:
        if not run.entry.deleted and not run.kept.genesis.exists() and run.genesis is not None:
            _keep_genesis(run, run.genesis)
        if not run.present:
            move(home, run.at_top, home.path, run.folder)
    if runs.index.strays:
        runs.index.model_copy(update={"strays": {}}).save(home)
    return Runs(home)


def _require_resumable(runs: Runs, genesis: Genesis) -> None:
    home, run = runs.home, runs.of(genesis)
    gone = bool(runs.all) if run is None else run.entry.deleted or run.entry.overwritten or _is_missing(run)
    if gone and _has_signed(home, genesis):
        cause = "a later run has overwritten its checkpoint"
        if run is not None and run.entry.deleted:
            cause = "its files were deleted"
        elif run is not None and not run.entry.overwritten:
            cause = f"its files are missing from {run.folder}"
        export = ""
        if run is not None and run.files.model.exists():
            export = f"take its model by `p2pnode export {home.path} FILE --run {run.number}`; "
        raise ConfigError(
            f"{home.genesis}: this node has signed in this run, so it cannot begin it again, and {cause}",
            remedy=f"{export}to repeat the experiment, make a genesis with another --seed; if the peers still train, "
            f"take their model by `p2pnode runs {home.path} --rejoin`",
            code="home.run-not-resumable",
        )
    if run is not None:
        _require_not_outrun(run, genesis)
    if run is None or run.present or gone or not run.kept.config.exists():
        return
    then, now = NodeConfig.load(run.kept.config), NodeConfig.load(home.config)
    for name in _SETTINGS_OF_A_RUN:
        if (value := getattr(then, name)) not in (None, getattr(now, name)):
            raise ConfigError(
                f'{home.config}: run {run.number} had {name} = "{value}"',
                remedy=f"set that again; or, if the file has moved, correct it in {run.kept.config}, too",
                code="home.run-settings-differ",
            )


def _is_missing(run: Run) -> bool:
    """Whether its folder was removed by hand. A node copies its settings there before it signs."""
    return not (run.present or run.at_top or run.kept.config.exists() or files_in(run.folder))


def _require_not_outrun(run: Run, genesis: Genesis) -> None:
    """Only the decisions lead from an older genesis to the last one, and a genesis copied from a peer brings none."""
    home, last = run.home, genesis_in(run.kept.genesis)
    if last is None or last.previous is None or last.first_step <= genesis.first_step:
        return
    decided = {path.name for folder in (run.files.changes, run.kept.changes) for path in folder.glob("*")}
    step, steps = step_of(run.files.checkpoint) or 0, genesis.training.steps
    if step > steps and not {genesis.network.hex(), last.previous.network} <= decided:
        raise ConfigError(
            f"{home.genesis}: it ends at step {steps}, but run {run.number} went on to step {step} with a later "
            "genesis",
            remedy=f"copy {run.kept.genesis} over it. `p2pnode export {home.path} FILE --run {run.number} --step "
            f"{steps}` gives the earlier model, if this node finished it",
            code="genesis.superseded",
        )


def _has_signed(home: Home, genesis: Genesis) -> bool:
    return not {genesis.first_network, genesis.network}.isdisjoint(signed_networks(home.journal))


def _take_up(runs: Runs, genesis: Genesis, note: Callable[[str], object]) -> Run:
    home, index, run, left = runs.home, runs.index, runs.of(genesis), runs.present
    if left is not None and left is not run:
        unused = _never_ran(left) and left.number + 1 == index.next_number
        if unused and not left.kept.start.exists():
            _empty(left)
            index = Index(runs=tuple(entry for entry in index.runs if entry != left.entry))
        else:
            _leave(left, genesis)
            note(f"the genesis is another one than that of run {left.number}, whose files are now in {left.folder}")
    number, began = (index.next_number, int(time.time())) if run is None else (run.number, run.entry.began)
    entry = Entry(number=number, network=genesis.first_network.hex(), began=began)
    if (index := index.having(entry, present=number)) != runs.index:
        index.save(home)
    run = Run(home, entry, present=True)
    move(home, files_in(run.folder), run.folder, home.path)
    before = genesis_in(run.kept.genesis)
    if before is None or not entry.is_of(before):
        _keep_genesis(run, genesis)
    elif genesis.previous is not None and before.network != genesis.network and before.first_step <= genesis.first_step:
        _reopen(run, before, genesis)  # the owner has copied the genesis that follows from a peer
    _restore_start(run, genesis, note)
    return run


def _never_ran(run: Run) -> bool:
    """Whether the node was refused before it wrote anything. Such a run needs no number."""
    written = run.at_top or files_in(run.folder) or run.earlier_ends()
    return not written and (run.genesis is None or not _has_signed(run.home, run.genesis))


def _leave(run: Run, following: Genesis) -> None:
    """Move a run's files to its folder. Its initial weights stay only if the next run begins with the same."""
    home, wanted = run.home, _start_digest(following)
    own = "unknown" if run.genesis is None else _start_digest(run.genesis)
    if home.start.exists() and not run.kept.config.exists() and own is not None and wanted in (None, own):
        copy(home, home.start, run.kept.start)  # no copy was made, and the next run has brought no other weights
    if own != wanted and same(home.start, run.kept.start):
        remove(home.start)
    move(home, run.at_top, home.path, run.folder)


def _restore_start(run: Run, genesis: Genesis, note: Callable[[str], object]) -> None:
    """Give the home the initial weights with which the node has run this run, or none."""
    home = run.home
    known = run.kept.start.exists() or (_start_digest(genesis) is None and run.kept.config.exists())
    if known and home.start.exists() and not same(home.start, run.kept.start):
        note(f"{home.start} was not that of run {run.number}, and is now {set_aside(home.start)}")
    if run.kept.start.exists() and not home.start.exists():
        copy(home, run.kept.start, home.start)


def _start_digest(genesis: Genesis | None) -> str | None:
    return None if genesis is None or genesis.training.model is None else genesis.training.model.start


def _keep_genesis(run: Run, genesis: Genesis) -> None:
    if genesis_in(run.kept.genesis) != genesis:
        write(run.home, run.kept.genesis, genesis.text)


def _reopen(run: Run, genesis: Genesis, following: Genesis) -> None:
    """Keep what the present run has finished with. If the next network has steps left, the run is unfinished again."""
    home = run.home
    _keep_end(run, genesis)
    went_on = (step_of(home.checkpoint) or 0) > following.first_step  # the owner has put an older genesis back
    if following.training.steps > following.first_step and not went_on:
        with disk_errors(home.result):
            home.result.unlink(missing_ok=True)  # it would mark the run as finished


def _keep_end(run: Run, genesis: Genesis) -> None:
    """Copy what the present run has finished with in this network, if it has. The genesis marks a complete copy."""
    home, steps, network = run.home, genesis.training.steps, genesis.network.hex()
    end = Home(run.folder / f"step-{steps}-{network[:8]}")
    names = [NAMES.data, NAMES.cohort]
    if network_of(home.model) == network:
        names += [NAMES.model, NAMES.description, NAMES.base]
    if network_of(home.model_certificate) == network:
        names += [NAMES.model_certificate]
    if home.result.exists() and step_of(home.checkpoint) == steps:
        names += [NAMES.result, NAMES.tally, NAMES.work]
        names += [NAMES.alone, *([] if NAMES.model in names else [NAMES.checkpoint])]
    if end.genesis.exists() or not {NAMES.model, NAMES.checkpoint} & set(names):
        return
    for name in names:
        if (home.path / name).exists():
            copy(home, home.path / name, end.path / name)
    write(home, end.genesis, genesis.text)


def _empty(run: Run) -> None:
    with disk_errors(run.folder):
        for path in sorted(run.folder.rglob("*"), reverse=True):
            if not path.is_dir() or path.is_symlink():
                if path.relative_to(run.folder).parts[0] not in _OUTLAST_DELETION:
                    path.unlink()
                continue
            sync(path)
            if not any(path.iterdir()):
                path.rmdir()
        if run.folder.exists():
            sync(run.folder)
