"""This module begins, resumes, continues and deletes the runs of a home. The caller must hold the home's lock.

The present run has its files at the top of the home, and every other run in its folder `runs/NUMBER`. A switch between
runs has three steps: move the present run's files to its folder, name the next run in the index, and move that run's
files to the top. Only the index says to which run the files at the top belong, so any run can be resumed after a crash.
No file of a run is overwritten. The journal and `privacy.json` belong to the site, and this module never changes them.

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
from p2pnode.storage.homes.kept_models import model_file
from p2pnode.storage.homes.model_record import ending_of
from p2pnode.storage.homes.run_files import NAMES, files_in, genesis_in, network_of, step_of
from p2pnode.storage.homes.run_index import Entry, Index
from p2pnode.storage.homes.runs import Run, Runs
from p2pnode.storage.signer import signed_networks
from p2pnode.system.files import exists, sync
from p2pnode.system.user_text import quoted

_SETTINGS_OF_A_RUN = ("task", "table", "test_table", "data_dir")
"""These entries of `node.toml` say what a run trains on, so they must be the same when the home returns to the run."""

_OUTLAST_DELETION = (NAMES.evidence.name, NAMES.votes.name, NAMES.changes.name)
"""These files and folders survive the deletion of a run. They hold the proofs against Byzantine peers, and the votes
and decisions that the node must remember if it rejoins the run.
"""


def take_up(home: Home, genesis: Genesis, note: Callable[[str], object] = lambda _: None) -> None:
    """Make the run of this genesis the home's present run, whose files are at its top. A new genesis begins a new run.

    The files of the previous run move to that run's folder. `note` is called with messages that tell the user where
    files went. It is safe to repeat the call, also after a crash.

    Raises:
        ConfigError: the node cannot take part in this run, for one of the reasons that `require_resumable` checks.
    """
    runs = _migrated(home)
    _require_resumable(runs, genesis)
    _take_up(runs, genesis, note)


def replace_genesis(home: Home, genesis: Genesis, start: Path | None) -> None:
    """Write this genesis into the home, in place of any earlier one, and make its run the home's present run.

    The home also gets a copy of the initial weights in the file `start`, or has none if `start` is None. It is safe to
    repeat the call, also after a crash.

    Raises:
        ConfigError: the node cannot take part in this run, for one of the reasons that `require_resumable` checks. The
            home then keeps its old genesis.
    """
    keep_present(home)
    runs = Runs(home)
    _require_resumable(runs, genesis)
    run = _take_up(runs, genesis, lambda _: None)
    if exists(home.start) and not exists(run.kept.config) and not (start and same(start, home.start)):
        if any(same(home.start, other.kept.start) for other in runs.all):
            remove(home.start)
        else:
            set_aside(home.start)
    if start is not None and not exists(home.start):
        copy(home, start, home.start)
    write(home, home.genesis, genesis.text)


def rejoin(home: Home, genesis: Genesis) -> int:
    """Make the run of this genesis the present one although the home has lost its files, and return the run's number.

    When the node starts, it then takes the model from its peers.
    """
    return _take_up(_migrated(home), genesis, lambda _: None).number


def require_resumable(home: Home, genesis: Genesis) -> None:
    """Check that the node can begin or resume the run of this genesis in this home. The check changes no file.

    Raises:
        ConfigError: the node has signed in this run and the run's files are gone; or the run has gone on under a later
            genesis; or `node.toml` names another task or other data than the run had.
    """
    _require_resumable(Runs(home), genesis)


def keep_inputs(home: Home, genesis: Genesis) -> None:
    """Copy the genesis, the initial weights and `node.toml` into the present run's folder.

    Call this once the node has accepted these files. The copies remain when the owner replaces the files for another
    run.
    """
    run = Runs(home).present
    assert run is not None
    _keep_genesis(run, genesis)
    if exists(home.start):
        copy(home, home.start, run.kept.start)
    copy(home, home.config, run.kept.config)


def keep_present(home: Home) -> None:
    """Copy the genesis, the initial weights and `node.toml` into the present run's folder, unless it has copies
    already.

    Call this before replacing any of these files in the home, because earlier releases made no copies of them.
    """
    run, genesis = _migrated(home).present, genesis_in(home.genesis)
    if run is not None and genesis is not None and run.entry.is_of(genesis) and not exists(run.kept.config):
        keep_inputs(home, genesis)


def continue_run(home: Home, genesis: Genesis, following: Genesis) -> None:
    """Record that the home's present run goes on under the genesis `following`, which succeeds `genesis`.

    If the run had finished, its folder keeps a copy of that model and result.
    """
    run = Runs(home).present
    assert run is not None
    _reopen(run, genesis, following)
    _keep_genesis(run, following)


def paused_networks(home: Home) -> set[bytes]:
    """Return the network hashes of the home's paused runs: those that are not present, finished or deleted."""
    paused = [run for run in Runs(home).all if not (run.present or run.entry.deleted or run.finished)]
    return {run.genesis.network if run.genesis else bytes.fromhex(run.entry.network or "") for run in paused}


def delete(home: Home, number: int) -> Run:
    """Delete the models, results and records of the run with this number, and return the run.

    Its proofs against peers, its votes and its decisions are kept, and its number is never used again. It is safe to
    repeat the call, also after a crash.

    Raises:
        ConfigError: the home has no such run.
    """
    Runs(home).numbered(number, "--delete")
    keep_present(home)
    runs, given = Runs(home), genesis_in(home.genesis)
    run = runs.numbered(number, "--delete")
    needed = given is not None and not run.entry.is_of(given) and _start_digest(given) == _start_digest(run.genesis)
    if run.present and not needed and same(home.start, run.kept.start):
        remove(home.start)
    if run.genesis is not None and exists(home.state_of(run.genesis)):
        remove(home.state_of(run.genesis))
    move(home, run.at_top, home.path, run.folder)
    deleted = run.entry.model_copy(update={"deleted": True})
    runs.index.having(deleted, present=None if run.present else runs.index.present).save(home)
    _empty(run)
    return run


def _migrated(home: Home) -> Runs:
    """Bring the home into the present layout, and return its runs.

    Afterwards the index of runs is on disk, and only the present run has files at the top of the home.
    """
    runs = Runs(home)
    if runs.index == Index.load(home):
        with disk_errors(home.path):
            # A killed process may have left an index that is readable but not durable.
            sync(home.path)
    else:
        runs.index.save(home)
    for run in runs.all:
        if not run.entry.deleted and not exists(run.kept.genesis) and run.genesis is not None:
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
        if run is not None and exists(run.files.model):
            export = f"take its model by `p2pnode export {quoted(home.path)} FILE --run {run.number}`; "
        raise ConfigError(
            f"{home.genesis}: this node has signed in this run, so it cannot begin it again, and {cause}",
            remedy=f"{export}to repeat the experiment, make a genesis with another --seed; if the peers still train, "
            f"take their model by `p2pnode runs {quoted(home.path)} --rejoin`",
            code="home.run-not-resumable",
        )
    if run is not None:
        _require_not_outrun(run, genesis)
    if run is None or run.present or gone or not exists(run.kept.config):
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
    """Return whether the files of a run that is not the present one have vanished, as when its folder is removed by
    hand.

    A node copies its settings to that folder before it signs, so the folder of a run in which it has signed is never
    empty.
    """
    return not (run.present or run.at_top or exists(run.kept.config) or files_in(run.folder))


def _require_not_outrun(run: Run, genesis: Genesis) -> None:
    """Raise ConfigError if the run has trained beyond the end of this older genesis, and cannot get to its later one.

    Only the stored decisions on changes lead from an older genesis to the run's last one. The home lacks them if the
    owner copied the later genesis from a peer.
    """
    home, last = run.home, genesis_in(run.kept.genesis)
    if last is None or last.previous is None or last.first_step <= genesis.first_step:
        return
    decided = {path.name for folder in (run.files.changes, run.kept.changes) for path in folder.glob("*")}
    step, steps = step_of(run.files.checkpoint) or 0, genesis.training.steps
    if step > steps and not {genesis.network.hex(), last.previous.network} <= decided:
        raise ConfigError(
            f"{home.genesis}: it ends at step {steps}, but run {run.number} went on to step {step} with a later "
            "genesis",
            remedy=f"copy {run.kept.genesis} over it. `p2pnode export {quoted(home.path)} FILE --run {run.number} "
            f"--step {steps}` gives the earlier model, if this node finished it",
            code="genesis.superseded",
        )


def _has_signed(home: Home, genesis: Genesis) -> bool:
    return not {genesis.first_network, genesis.network}.isdisjoint(signed_networks(home.journal))


def _take_up(runs: Runs, genesis: Genesis, note: Callable[[str], object]) -> Run:
    """Make the run of this genesis the present one, without checking that the node can resume it, and return it."""
    home, index, run, left = runs.home, runs.index, runs.of(genesis), runs.present
    if left is not None and left is not run:
        unused = _never_ran(left) and left.number + 1 == index.next_number
        if unused and not exists(left.kept.start):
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
        # The owner has copied the next genesis of this run from a peer.
        _reopen(run, before, genesis)
    _restore_start(run, genesis, note)
    return run


def _never_ran(run: Run) -> bool:
    """Return whether the node has neither written a file nor signed anything in this run, as when it refused to start.

    Such a run need not keep its number.
    """
    written = run.at_top or files_in(run.folder) or run.earlier_ends()
    return not written and (run.genesis is None or not _has_signed(run.home, run.genesis))


def _leave(run: Run, following: Genesis) -> None:
    """Move the present run's files from the top of the home to its folder, to make room for the run of `following`.

    The run's initial weights stay at the top only if the next run begins with the same ones.
    """
    home, wanted = run.home, _start_digest(following)
    own = "unknown" if run.genesis is None else _start_digest(run.genesis)
    if exists(home.start) and not exists(run.kept.config) and own is not None and wanted in (None, own):
        # The run has no copy of its initial weights yet, and the next run has brought no other weights.
        copy(home, home.start, run.kept.start)
    if own != wanted and same(home.start, run.kept.start):
        remove(home.start)
    move(home, run.at_top, home.path, run.folder)


def _restore_start(run: Run, genesis: Genesis, note: Callable[[str], object]) -> None:
    """Put the initial weights with which the node ran this run back at the top of the home.

    Any other file of initial weights there is renamed, also if the run had none, and `note` is called with its new
    name.
    """
    home = run.home
    known = exists(run.kept.start) or (_start_digest(genesis) is None and exists(run.kept.config))
    if known and exists(home.start) and not same(home.start, run.kept.start):
        note(f"{home.start} was not that of run {run.number}, and is now {set_aside(home.start)}")
    if exists(run.kept.start) and not exists(home.start):
        copy(home, run.kept.start, home.start)


def _start_digest(genesis: Genesis | None) -> str | None:
    """Return the digest of the initial weights that the genesis names, or None if it names none."""
    return None if genesis is None or genesis.training.model is None else genesis.training.model.start


def _keep_genesis(run: Run, genesis: Genesis) -> None:
    """Store this genesis in the run's folder, unless the folder has it already."""
    if genesis_in(run.kept.genesis) != genesis:
        write(run.home, run.kept.genesis, genesis.text)


def _reopen(run: Run, genesis: Genesis, following: Genesis) -> None:
    """Prepare the present run to go on under `following`: copy any model and result with which it ended under
    `genesis`.

    If `following` has steps left, the home's result file is deleted, so that the run counts as unfinished again. So it
    is in a set, whose next run must not begin before the members have certified the model under `following`.
    """
    home = run.home
    _keep_end(run, genesis)
    # The checkpoint is beyond this step if the owner has put an older genesis back.
    went_on = (step_of(home.checkpoint) or 0) > following.first_step
    lacks_model_for_set = following.leave_one_out and network_of(home.model) != following.network.hex()
    if (following.training.steps > following.first_step or lacks_model_for_set) and not went_on:
        with disk_errors(home.result):
            # The result file would mark the run as finished.
            home.result.unlink(missing_ok=True)


def _keep_end(run: Run, genesis: Genesis) -> None:
    """Copy the model and result with which the present run ended under this genesis to a subfolder of the run's folder.

    Nothing happens if the run has not ended under this genesis. The genesis is written last, and marks the copy as
    complete.
    """
    home, steps, network = run.home, genesis.training.steps, genesis.network.hex()
    end = Home(run.folder / f"step-{steps}-{network[:8]}")
    names = [NAMES.data, NAMES.cohort, NAMES.fit, NAMES.model_record]
    if (ending := ending_of(home)) is not None and ending.kept is not None:
        names += [model_file(NAMES, ending.kept)]
    if network_of(home.model) == network:
        names += [NAMES.model, NAMES.description, NAMES.base]
    if network_of(home.model_certificate) == network:
        names += [NAMES.model_certificate]
    if exists(home.result) and step_of(home.checkpoint) == steps:
        names += [NAMES.result, NAMES.tally, NAMES.work]
        names += [NAMES.alone, NAMES.tuned, *([] if NAMES.model in names else [NAMES.checkpoint])]
    if exists(end.genesis) or not {NAMES.model, NAMES.checkpoint} & set(names):
        return
    for name in names:
        if exists(home.path / name):
            copy(home, home.path / name, end.path / name)
    write(home, end.genesis, genesis.text)


def _empty(run: Run) -> None:
    """Delete all files in a run's folder, durably, except the proofs against peers, the votes and the decisions."""
    with disk_errors(run.folder):
        for path in sorted(run.folder.rglob("*"), reverse=True):
            if not path.is_dir() or path.is_symlink():
                if path.relative_to(run.folder).parts[0] not in _OUTLAST_DELETION:
                    path.unlink()
                continue
            sync(path)
            if not any(path.iterdir()):
                path.rmdir()
        if exists(run.folder):
            sync(run.folder)
