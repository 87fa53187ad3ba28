"""Reads the runs of a home. It changes nothing, so the node may be running; `run_changes` writes.

A run is a genesis and all networks that continue it, by other members or more steps. The files of the present run are
at the top of the home. Those of every other run are in `runs/NUMBER`, which always has copies of the run's genesis,
settings and initial weights, because the owner replaces these in the home. After a crash a run's files may be in both
places, and in an old home several runs may have files at the top. `Run.files` finds them in each case.
"""

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import RUN_FILES, Home, RunHome
from p2pnode.errors import ConfigError
from p2pnode.storage.homes.old_homes import find_runs, genesis_files
from p2pnode.storage.homes.run_files import NAMES, files_in, genesis_in, network_of
from p2pnode.storage.homes.run_index import Entry, Index


@dataclass(frozen=True)
class Run:
    """A run of a home.

    Args:
        present: whether the node last ran this one.
        at_top: its files at the top of the home, relative to that.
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
        return self.home.runs / str(self.number)

    @property
    def kept(self) -> Home:
        """The paths in its folder."""
        return Home(self.folder)

    @property
    def genesis(self) -> Genesis | None:
        """Of its last network; None if it was replaced before this release saw the home."""
        return self._found_genesis[1]

    @cached_property
    def _found_genesis(self) -> tuple[Path, Genesis | None]:
        for file in (self.kept.genesis, *genesis_files(self.home)):
            if (genesis := genesis_in(file)) is not None and self.entry.is_of(genesis):
                return file, genesis
        return self.kept.genesis, None

    @cached_property
    def files(self) -> RunHome:
        """The home with the files of this run, wherever they are."""
        at_top = {name.parts[0] for name in self.at_top}
        places = {name: self.folder / name for name in RUN_FILES if name not in at_top}
        places[NAMES.genesis.name] = self._found_genesis[0]
        if self.kept.config.exists():
            places[NAMES.config.name] = self.kept.config
        built_in = self.genesis is not None and self.genesis.training.model is None
        replaced = self._found_genesis[0] != self.home.genesis
        if self.kept.config.exists() or self.kept.start.exists() or (built_in and replaced):
            places[NAMES.start.name] = self.kept.start
        return RunHome(self.home.path, places)

    @property
    def finished(self) -> bool:
        return self.files.result.exists()

    def earlier_ends(self) -> dict[int, RunHome]:
        """The run as it had finished before its members gave it more steps, by the steps that it had then."""
        ends = {}
        for folder in sorted(self.folder.glob("step-*")):
            if (genesis := genesis_in(Home(folder).genesis)) is not None:
                own = {name: folder / name for name in (*RUN_FILES, NAMES.genesis.name)}
                ends[genesis.training.steps] = RunHome(self.home.path, {**self.files.places, **own})
        return dict(sorted(ends.items()))


class Runs:
    """The runs of a home, the oldest first.

    Attributes:
        index: as the home has it, or will have it after its migration.
        all: the deleted ones included.

    Raises:
        ConfigError: if the index is damaged, or a later release wrote it.
    """

    def __init__(self, home: Home) -> None:
        self.home = home
        at_top, index = files_in(home.path), Index.load(home)
        self.index = index = find_runs(home, index) if index is None or _outdated(index, home, at_top) else index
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
        return next((run for run in self.all if run.present), None)

    def of(self, genesis: Genesis) -> Run | None:
        """The run that this genesis began or continues."""
        found = [run for run in self.all if run.entry.is_of(genesis)]
        return min(found, key=lambda run: run.entry.deleted, default=None)

    def numbered(self, number: int, option: str = "--run") -> Run:
        """Raises `ConfigError`, which names the option, if the home has no such run. It may be deleted."""
        for run in self.all:
            if run.number == number:
                return run
        raise ConfigError(
            f"{option} {number}: {self.home.path} has begun no such run",
            remedy=self._choose(option),
            code="home.no-such-run",
        )

    def home_of(self, number: int | None = None, step: int | None = None) -> Home:
        """The home with the files of one run.

        Args:
            number: None for the run of the home's genesis.
            step: for the run as it had finished after so many steps; None for its latest state.

        Raises:
            ConfigError: if the home has no such run, or it did not finish at that step.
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
        if number is None and in_place and given and not (self.home.changes / given.network.hex()).exists():
            return self.home
        return run.files

    def or_finished(self) -> str:
        """The end of a remedy for a run that lacks its model or result; empty unless another run has finished."""
        numbers = [f"--run {run.number}" for run in self.all if run.finished and not run.entry.deleted]
        return f", or choose a finished run by {' or '.join(numbers[-3:])}" if numbers else ""

    def _choose(self, option: str) -> str:
        numbers = [f"{option} {run.number}" for run in self.all if not run.entry.deleted]
        if not numbers:
            return "run the node first"
        return f"choose {' or '.join(numbers[-3:])}; `p2pnode runs {self.home.path}` lists the runs"


def _outdated(index: Index, home: Home, at_top: list[Path]) -> bool:
    """Whether the top of the home has files of which the index does not know: an earlier release has run there."""
    numbers = {index.strays.get(str(name), index.present) for name in at_top}
    owner = index.strays.get(str(NAMES.checkpoint), index.present)
    networks = [entry.network for entry in index.runs if entry.number == owner]
    return None in numbers or network_of(home.checkpoint) not in (None, *networks)
