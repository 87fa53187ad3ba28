"""Reads the file of a paper, and runs its experiment or its benchmark.

The file is an experiment file with a table `[claim]`. In place of a grid, it may name a function of the benchmarks.
"""

from collections.abc import Iterator, Sequence
from contextlib import chdir
from dataclasses import asdict, dataclass, replace
from multiprocessing import forkserver
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryDirectory
from typing import Annotated

from pydantic import Field
from rich.console import Console

from benchmarks.app import BenchFailed, tracked
from benchmarks.papers.claims import Claim, Observation
from p2pnode.config.settings import Settings, check
from p2pnode.system.user_files import read_toml
from p2pnode.testbed.experiments import grid
from p2pnode.testbed.experiments.engine import local, run_trials
from p2pnode.testbed.experiments.progress import ProgressDisplay
from p2pnode.testbed.experiments.results import Record, Store
from p2pnode.testbed.simulation.trial import Trial
from p2pnode.testbed.worker_processes import worker_context

ROOT = Path(__file__).resolve().parents[2]
"""The clone. The files name their tasks from here."""

FOLDER = ROOT / "examples" / "papers"


class Benchmark(Settings):
    """A function of (seed, data_dir, **arguments) that returns dataclasses, written as `MODULE:NAME`."""

    function: str
    arguments: dict[str, object] = Field({})
    seeds: Annotated[tuple[int, ...], Field(strict=False, min_length=1)]


@dataclass(frozen=True, slots=True)
class Paper:
    """The file of one paper. It has a `benchmark`, or else it is an experiment file."""

    file: Path
    claim: Claim
    benchmark: Benchmark | None

    @property
    def name(self) -> str:
        return self.file.stem

    @classmethod
    def read(cls, file: Path) -> Paper:
        """Raises a `ConfigError` if the file is not valid."""
        tables = read_toml(file, "name the file of a paper")
        benchmark = check(Benchmark, tables["benchmark"], file) if "benchmark" in tables else None
        return cls(file, check(Claim, tables.get("claim", {}), file), benchmark)

    def experiment(self, data_dir: Path | None, seeds: Sequence[int] = ()) -> grid.Experiment:
        """Returns the experiment of the file. The `seeds` replace its own."""
        planned = grid.read(self.file, {} if data_dir is None else {"data_dir": str(data_dir)})
        cells = []
        for cell in planned.cells:
            trial = next(iter(cell.trials.values()))
            cells.append(replace(cell, trials={seed: replace(trial, seed=seed) for seed in seeds or cell.trials}))
        return replace(planned, cells=tuple(cells))

    def observe(self, data_dir: Path | None, seeds: Sequence[int] = ()) -> list[Observation]:
        """Runs everything anew, since stored results would hide a change of the code.

        Raises:
            BenchFailed: if a trial failed, or broke a guarantee.
        """
        with chdir(ROOT):
            if self.benchmark is not None:
                return list(_benchmarked(self.benchmark, data_dir, seeds or self.benchmark.seeds))
            planned = self.experiment(data_dir, seeds)
            _load_optimizers_once()
            with TemporaryDirectory(prefix="p2pnode-") as folder, Store(Path(folder)) as store:
                with ProgressDisplay(Console(stderr=True), planned, quiet=False) as watch:
                    run_trials(planned, store, local, watch.show)
                return [_observed(trial, store.records[grid.key_of(trial)]) for trial in planned.trials]


def _load_optimizers_once() -> None:
    """Starts the workers' parent with all that any paper needs. The first trial would decide that for all others."""
    if worker_context(optimizers=True).get_start_method() == "forkserver":
        forkserver.ensure_running()


def _benchmarked(benchmark: Benchmark, data_dir: Path | None, seeds: Sequence[int]) -> Iterator[Observation]:
    function = resolve_name(benchmark.function)
    for seed in tracked(seeds, "seed {}".format):
        yield from (asdict(row) | {"seed": seed} for row in function(seed, data_dir, **benchmark.arguments))


def settings_of(trial: Trial) -> Observation:
    """Returns a trial's settings as a claim selects them: with the options among them, and its task without a file."""
    stated = {name: value for name, value in grid.canonical(trial).items() if name != "options"}
    attack = ",".join(trial.attack) or grid.NO_ATTACK
    return {**stated, **trial.options, "task": trial.task.rpartition(":")[2], "attack": attack}


def _observed(trial: Trial, record: Record) -> Observation:
    """Returns a trial's settings and measures."""
    if (outcome := record.outcome) is None or outcome.violations is not None:
        cause = (record.error or "").partition("\n")[0] if outcome is None else outcome.violations
        raise BenchFailed(f"the trial {settings_of(trial)} failed: {cause}")
    metric = outcome.metric or "metric"
    return {
        **settings_of(trial),
        metric: outcome.mean,
        "loss": outcome.loss,
        "reached": outcome.reached,
        "seconds": outcome.seconds,
        "curves": {metric: [(step, mean) for step, mean, _ in outcome.curve], "loss": outcome.loss_curve},
    }
