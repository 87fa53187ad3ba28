"""This module reads the runs of a home. It changes no file, so the node may be running. `run_changes` does the writing.

A run is the training under one genesis, and under all later ones that continue it with other members or more steps. The
files of the present run are at the top of the home. Those of every other run are in the folder `runs/NUMBER`. This
folder always has copies of the run's genesis, settings and initial weights, because the owner replaces these in the
home. After a crash a run's files may be in both places, and in an old home several runs may have files at the top.
`Run.files` finds them in each case.
"""

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import RUN_FILES, Home, RunHome
from p2pnode.errors import ConfigError
from p2pnode.legacy.homes import Lineage, Readers, genesis_files, index_of
from p2pnode.storage.homes.run_files import NAMES, about, files_in, genesis_in, network_of
from p2pnode.storage.homes.run_index import Entry, Index
from p2pnode.storage.signer import signed_networks
from p2pnode.system.files import exists
from p2pnode.system.user_text import quoted


@dataclass(frozen=True)
class Run:
    """A Run is one training run of a home, present or past. It finds the run's genesis and its other files.

    Args:
        entry: the run's record in the home's index of runs.
        present: whether this is the run that the node ran last.
        at_top: the run's files that lie at the top of the home, as paths relative to the home.
    """

    home: Home
    entry: Entry
    present: bool
    at_top: tuple[Path, ...] = ()

    @property
    def number(self) -> int:
        return self.entry.number

    @property
    def folder(self) -> Path:
        """Return the run's own folder, `runs/NUMBER` in the home."""
        return self.home.runs / str(self.number)

    @property
    def kept(self) -> Home:
        """Return a Home whose paths lead into this run's own folder, `runs/NUMBER`, whether or not the files exist."""
        return Home(self.folder)

    @property
    def genesis(self) -> Genesis | None:
        """Return the genesis of the run's last network.

        Return None if no copy is left, because the owner replaced the genesis under a release that kept no copies.
        """
        return self._found_genesis[1]

    @cached_property
    def _found_genesis(self) -> tuple[Path, Genesis | None]:
        for file in (self.kept.genesis, *genesis_files(self.home.path)):
            if (genesis := genesis_in(file)) is not None and self.entry.is_of(genesis):
                return file, genesis
        return self.kept.genesis, None

    @cached_property
    def files(self) -> RunHome:
        """Return a view of the home whose paths lead to this run's files, be they at its top or in the run's folder."""
        at_top = {name.parts[0] for name in self.at_top}
        places = {name: self.folder / name for name in RUN_FILES if name not in at_top}
        places[NAMES.genesis.name] = self._found_genesis[0]
        if exists(self.kept.config):
            places[NAMES.config.name] = self.kept.config
        built_in = self.genesis is not None and self.genesis.training.model is None
        replaced = self._found_genesis[0] != self.home.genesis
        if exists(self.kept.config) or exists(self.kept.start) or (built_in and replaced):
            places[NAMES.start.name] = self.kept.start
        return RunHome(self.home.path, places)

    @property
    def finished(self) -> bool:
        """Return whether the run has a result. `p2pnode.node.endings.record` tells how it has ended."""
        return exists(self.files.result)

    def earlier_ends(self) -> dict[int, RunHome]:
        """Return the files that the run had each time it finished and was then extended by more steps.

        The result maps the number of steps at each such end, ascending, to a view of the home with that end's files.
        """
        ends = {}
        for folder in sorted(self.folder.glob("step-*")):
            if (genesis := genesis_in(Home(folder).genesis)) is not None:
                own = {name: folder / name for name in (*RUN_FILES, NAMES.genesis.name)}
                ends[genesis.training.steps] = RunHome(self.home.path, {**self.files.places, **own})
        return dict(sorted(ends.items()))


class Runs:
    """This class reads the list of a home's training runs, and looks up a run by its number or its genesis.

    Attributes:
        index: the home's index of runs. If the stored one is missing or outdated, this is the one that will replace it.
        all: every run of the home, the oldest first, the deleted ones included.

    Raises:
        ConfigError: the stored index is damaged, or a later release wrote it.
    """

    def __init__(self, home: Home) -> None:
        self.home = home
        at_top, index = files_in(home.path), Index.load(home)
        self.index = index = _rebuilt(home, index) if index is None or _outdated(index, home, at_top) else index
        self.all = [
            Run(
                home,
                entry,
                entry.number == index.present,
                tuple(name for name in at_top if index.strays.get(str(name), index.present) == entry.number),
            )
            for entry in index.runs
        ]

    @property
    def present(self) -> Run | None:
        """Return the run that the node ran last, whose files are at the top of the home, or None if there is none."""
        return next((run for run in self.all if run.present), None)

    def of(self, genesis: Genesis) -> Run | None:
        """Return the home's run that this genesis began or continues, or None. Deleted runs are the last choice."""
        found = [run for run in self.all if run.entry.is_of(genesis)]
        return min(found, key=lambda run: run.entry.deleted, default=None)

    def numbered(self, number: int, option: str = "--run") -> Run:
        """Return the run with this number, even if it is deleted.

        Raises:
            ConfigError: the home has no such run. The message names `option`, the flag by which the user gave the
                number.
        """
        for run in self.all:
            if run.number == number:
                return run
        raise ConfigError(
            f"{option} {number}: {self.home.path} has begun no such run",
            remedy=self._choose(option),
            code="home.no-such-run",
        )

    def home_of(self, number: int | None = None, step: int | None = None) -> Home:
        """Return a view of the home whose paths lead to the files of one run.

        Args:
            number: the run's number, or None for the run of the genesis that the home has now.
            step: selects the files that the run had when it finished after this many steps. None selects its latest
                files.

        Raises:
            ConfigError: the home has no such run, the run is deleted, or it did not finish at that step.
        """
        given = genesis_in(self.home.genesis)
        of_genesis = None if given is None else self.of(given)
        run = of_genesis if number is None else self.numbered(number)
        if run is None:
            if given is not None and any(not other.entry.deleted for other in self.all):
                raise ConfigError(
                    f"{self.home.genesis}: its run has not begun",
                    remedy=self._choose("--run"),
                    code="home.run-not-begun",
                )
            if step is not None:
                raise ConfigError(
                    f"--step {step}: {self.home.path} has no finished run",
                    remedy="leave it out",
                    code="home.no-finished-run",
                )
            return self.home
        if run.entry.deleted:
            raise ConfigError(
                f"run {run.number} of {self.home.path}: deleted",
                remedy=self._choose("--run"),
                code="home.run-deleted",
            )
        if step is not None and not (run.finished and run.genesis and run.genesis.training.steps == step):
            if step not in (ends := run.earlier_ends()):
                remedy = f"choose one of {', '.join(map(str, ends))}, or leave it out" if ends else "leave it out"
                raise ConfigError(
                    f"--step {step}: run {run.number} did not finish at this step",
                    remedy=remedy,
                    code="home.no-end-at-step",
                )
            return ends[step]
        in_place = run.present and not self.index.strays and not files_in(run.folder)
        if number is None and in_place and given and not exists(self.home.changes / given.network.hex()):
            return self.home
        return run.files

    def or_finished(self) -> str:
        """Return words that a remedy can append to suggest finished runs: ", or choose a finished run by --run 2".

        They name up to three runs, for a user whose chosen run lacks a model or a result. If no run has finished, the
        text is empty.
        """
        numbers = [f"--run {run.number}" for run in self.all if run.finished and not run.entry.deleted]
        return f", or choose a finished run by {' or '.join(numbers[-3:])}" if numbers else ""

    def _choose(self, option: str) -> str:
        """Return a remedy that suggests the last three runs as values of `option`, or to run the node if there is no
        run.
        """
        numbers = [f"{option} {run.number}" for run in self.all if not run.entry.deleted]
        if not numbers:
            return "run the node first"
        return f"choose {' or '.join(numbers[-3:])}; `p2pnode runs {quoted(self.home.path)}` lists the runs"


def _outdated(index: Index, home: Home, at_top: list[Path]) -> bool:
    """Return whether the top of the home has run files that the index does not account for."""
    numbers = {index.strays.get(str(name), index.present) for name in at_top}
    owner = index.strays.get(str(NAMES.checkpoint), index.present)
    networks = [entry.network for entry in index.runs if entry.number == owner]
    return None in numbers or network_of(home.checkpoint) not in (None, *networks)


def _rebuilt(home: Home, outdated: Index | None) -> Index:
    """Return the index that the home's files imply. The runs of an outdated index keep their numbers."""
    known = [entry.model_dump() for entry in (_entries_of_folders(home) if outdated is None else outdated.runs)]
    signed = [network.hex() for network in signed_networks(home.journal)]
    return Index.model_validate(index_of(home.path, known, signed, Readers(files_in, about, _lineage_in)))


def _entries_of_folders(home: Home) -> list[Entry]:
    """Rebuild the entries of a lost index of runs from the folders `runs/NUMBER`, and return them sorted by number.

    A folder without a genesis, a checkpoint, a model or a result counts as that of a deleted run.
    """
    entries = []
    for folder in home.runs.glob("[1-9]*"):
        if folder.name.isascii() and folder.name.isdecimal():
            kept = Home(folder)
            genesis = genesis_in(kept.genesis)
            network = genesis.first_network.hex() if genesis else network_of(kept.checkpoint) or network_of(kept.model)
            deleted = network is None and not any(exists(file) for file in (kept.checkpoint, kept.model, kept.result))
            entries.append(Entry(number=int(folder.name), network=network, deleted=deleted))
    return sorted(entries, key=lambda entry: entry.number)


def _lineage_in(file: Path) -> Lineage | None:
    if (genesis := genesis_in(file)) is None:
        return None
    previous = None if genesis.previous is None else genesis.previous.network
    return Lineage(genesis.first_network.hex(), genesis.network.hex(), previous, genesis.training.steps)
