"""Shows the progress of an experiment."""

import time
from collections.abc import Sequence

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskID, TextColumn, TimeRemainingColumn
from rich.text import Text

from p2pnode.testbed.experiments.engine import Event, TrialProgress, TrialStarted
from p2pnode.testbed.experiments.grid import Experiment, key_of
from p2pnode.testbed.simulation.trial import Trial

_LINE_EVERY_S = 5.0
"""Interval of progress lines outside a terminal."""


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

    def __enter__(self) -> ProgressDisplay:
        self._bars.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._bars.stop()

    def show(self, trials: Sequence[Trial], event: Event) -> None:
        """Update the display after an event of one of the trials."""
        trial = trials[event.index]
        if self._all is None:
            self._all = self._bars.add_task("", total=sum(trial.steps for trial in trials) or None)
        if isinstance(event, TrialStarted):
            label = Text(self._labels[key_of(trial)]).markup
            self._running[event.index] = self._bars.add_task(f"  {label}", total=trial.steps or None)
        elif isinstance(event, TrialProgress):
            self._count(event.index, event.step)
        else:
            self._count(event.index, trial.steps or self._steps.get(event.index, 0))
            self._finished += 1
            self._failed += event.error is not None
            if (bar := self._running.pop(event.index, None)) is not None:
                self._bars.remove_task(bar)
        summary = f"{self._finished} of {len(trials)} trials" + (f", {self._failed} failed" if self._failed else "")
        self._bars.update(self._all, completed=sum(self._steps.values()), description=f"{summary}; steps")
        if self._bars.disable and time.monotonic() - self._printed >= _LINE_EVERY_S:
            self._printed = time.monotonic()
            if all(trial.steps for trial in trials):  # A script may choose its own.
                summary += f", {sum(self._steps.values()) / sum(trial.steps for trial in trials):.0%} of all steps"
            self._console.print(summary, highlight=False)

    def _count(self, index: int, step: int) -> None:
        self._steps[index] = step
        if index in self._running:
            self._bars.update(self._running[index], completed=step)
