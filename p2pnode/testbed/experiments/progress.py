"""Shows the progress of an experiment, and its results as a table."""

import shlex
import time
from collections.abc import Sequence
from types import TracebackType

from rich import box
from rich.console import Console, Group
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskID, TextColumn, TimeRemainingColumn
from rich.table import Table
from rich.text import Text

from p2pnode.testbed.experiments.engine import Event, TrialProgress, TrialStarted
from p2pnode.testbed.experiments.grid import Experiment, key_of, shown
from p2pnode.testbed.experiments.summary import Row
from p2pnode.testbed.experiments.worst_attack import Score, WorstAttack
from p2pnode.testbed.simulation.trial import Trial

_LINE_EVERY_S = 5.0
"""Interval of progress lines outside a terminal."""

_LINE_CHARACTERS = 300
_LINES_MAX = 10
"""Limit of displayed errors. `--json` and the results have all."""


class ProgressDisplay:
    """Shows a running experiment: progress bars on a terminal, else or if `quiet` a line every few seconds."""

    def __init__(self, console: Console, experiment: Experiment, *, quiet: bool) -> None:
        self._console = console
        self._labels = {
            key_of(trial): f"{cell.label}, seed {seed}"
            for cell in experiment.cells
            for seed, trial in cell.trials.items()
        }
        self._printed = time.monotonic()
        self._finished = self._failed = 0
        self._steps: dict[int, int] = {}
        columns = (
            TextColumn("{task.description}"),
            BarColumn(bar_width=24),
            MofNCompleteColumn(),
            TimeRemainingColumn(),
        )
        self._bars = Progress(*columns, console=console, transient=True, disable=quiet or not console.is_terminal)
        self._all: TaskID | None = None
        self._running: dict[int, TaskID] = {}

    def __enter__(self) -> "ProgressDisplay":
        self._bars.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._bars.stop()

    def show(self, trials: Sequence[Trial], event: Event) -> None:
        """Update the display after an event of one of the trials."""
        trial = trials[event.index]
        if self._all is None:
            self._all = self._bars.add_task("", total=sum(trial.steps for trial in trials))
        if isinstance(event, TrialStarted):
            label = Text(self._labels[key_of(trial)]).markup
            self._running[event.index] = self._bars.add_task(f"  {label}", total=trial.steps)
        elif isinstance(event, TrialProgress):
            self._count(event.index, event.step)
        else:
            self._count(event.index, trial.steps)
            self._finished += 1
            self._failed += event.error is not None
            if (bar := self._running.pop(event.index, None)) is not None:
                self._bars.remove_task(bar)
        summary = f"{self._finished} of {len(trials)} trials" + (f", {self._failed} failed" if self._failed else "")
        self._bars.update(self._all, completed=sum(self._steps.values()), description=f"{summary}; steps")
        if self._bars.disable and time.monotonic() - self._printed >= _LINE_EVERY_S:
            self._printed = time.monotonic()
            share = sum(self._steps.values()) / sum(trial.steps for trial in trials)
            self._console.print(f"{summary}, {share:.0%} of all steps", highlight=False)

    def _count(self, index: int, step: int) -> None:
        self._steps[index] = step
        if index in self._running:
            self._bars.update(self._running[index], completed=step)


def table(experiment: Experiment, rows: Sequence[Row]) -> Group:
    """The results of each cell: accuracies in percent, and the gap to the reference in percentage points."""
    keys = list(rows[0].cell.choices)
    remarks = any(row.errors or row.violations or row.backdoor for row in rows)
    grid = _table([shown(key) for key in keys], remarks)
    for row in rows:
        if row.cell.kind == "grid":
            grid.add_row(*(Text(row.cell.choices[key]) for key in keys), *_numbers(row)[: 4 + remarks])
    others = _table(["other cells"], remarks)
    for row in rows:
        if row.cell.kind != "grid":
            others.add_row(
                Text(f"{'reference: ' if row.cell.kind == 'reference' else ''}{row.cell.label}"), *_numbers(row)
            )
    title = Text(f"{experiment.name}\n{experiment.setting}", style="italic")
    return Group(title, grid, *([others] if others.rows else []))


def score_text(score: Score) -> str:
    if score.value is None:
        return "failed or diverged"
    return f"accuracy {100 * score.value:.1f} %" if score.measure == "accuracy" else f"loss {score.value:.4g}"


def worst_attacks(found: Sequence[WorstAttack]) -> list[str]:
    """Returns the lines that give each search's finalists, with the worst first."""
    lines = []
    for one in found:
        seeds, own = (", ".join(map(str, each)) for each in (one.seeds, one.search_seeds))
        lines.append(f"{one.cell}: the worst of {one.tried} attacks on the seeds {own}, measured again on {seeds}")
        lines += [f"  {score_text(score)}  --attack {shlex.quote(score.attack)}" for score in one.finalists]
        if one.failure is not None:
            lines.append(f"  The search ended early, because a training failed. {one.failure}")
    return lines


def problems(rows: Sequence[Row]) -> list[str]:
    """A line for each failed trial and each violated guarantee, up to a limit."""
    lines = []
    for row in rows:
        lines += [f"{row.cell.label}, seed {seed}: {error}" for seed, error in row.errors.items()]
        lines += [f"{row.cell.label}: {violation}" for violation in row.violations]
    more = len(lines) - _LINES_MAX
    shortened = [line.partition("\n")[0][:_LINE_CHARACTERS] for line in lines[:_LINES_MAX]]
    return shortened + ([f"and {more} more"] if more > 0 else [])


def _table(names: Sequence[str], remarks: bool) -> Table:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for name in names:
        table.add_column(name, overflow="fold")
    for name in ("seeds", "mean %", "worst %", "gap", *([""] if remarks else [])):
        table.add_column(name, justify="right", no_wrap=True)
    return table


def _numbers(row: Row) -> tuple[str | Text, ...]:
    spreads = ((row.mean, 100), (row.worst, 100), (row.gap, 1))
    texts = ["–" if spread is None else spread.text(factor) for spread, factor in spreads]
    return str(len(row.results)), *texts, _remark(row)


def _remark(row: Row) -> Text:
    if row.errors:
        return Text(f"{len(row.errors)} failed", style="bold red")
    if row.violations:
        return Text("violation", style="yellow")
    return Text(f"backdoor {row.backdoor.text(100)} %" if row.backdoor else "")


Watch = ProgressDisplay  # its name in earlier releases
