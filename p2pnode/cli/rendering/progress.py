"""Shows the progress of a testnet or a simulation while it runs."""

import time
from typing import TYPE_CHECKING, Self

from rich.console import Console, Group
from rich.live import Live
from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeRemainingColumn
from rich.progress import Progress as RichProgress
from rich.table import Table
from rich.text import Text

from p2pnode.cli.rendering.cells import exit_code, few
from p2pnode.cli.rendering.headlines import Headlines
from p2pnode.system.user_text import number

if TYPE_CHECKING:
    from p2pnode.testbed.testnet.testnet import NodeView, TestnetConfig

_LINE_EVERY_S = 5.0
"""Interval of progress lines without a terminal."""

_MINUTES_MIN = 1.5
"""A testnet shows the time that is left only from so many minutes on."""

_REPEAT_AFTER_S = 60.0
"""The time after which an unchanged progress line is first repeated. It doubles with each repeat."""


class _Display:
    """Progress: a live display on a terminal, and lines elsewhere or if `quiet`."""

    def __init__(self, console: Console, live: Live | RichProgress, *, quiet: bool) -> None:
        self._console = console
        self._live = live if console.is_terminal and not quiet else None
        self._began = self._printed = time.monotonic()
        self._last_line, self._repeat_after_s = "", _REPEAT_AFTER_S

    def __enter__(self) -> Self:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def _print(self, line: str, clock: str = "") -> None:
        """Print the line behind the clock, unless the last one is too recent. An unchanged line waits ever longer."""
        now, unchanged = time.monotonic(), line == self._last_line
        if now - self._printed >= (self._repeat_after_s if unchanged else _LINE_EVERY_S):
            self._printed, self._last_line = now, line
            self._repeat_after_s = 2 * self._repeat_after_s if unchanged else _REPEAT_AFTER_S
            self._console.print(clock + line, highlight=False, soft_wrap=True)


class Progress(_Display):
    """The progress of a testnet."""

    def __init__(self, console: Console, plan: TestnetConfig, *, quiet: bool) -> None:
        super().__init__(console, Live(console=console, transient=True, refresh_per_second=4), quiet=quiet)
        self._plan = plan
        self._first: tuple[str, int, float] | None = None
        """The run, the first completed step that was seen in it, and when. Before it, the nodes open their links."""
        self._left = (0, "")
        """The step at which the time left was last estimated, and its words."""

    def show(self, nodes: list[NodeView]) -> None:
        from p2pnode.testbed.testnet.dashboard import headlines_of
        from p2pnode.testbed.testnet.supervision import describe_run

        seconds, run = time.monotonic() - self._began, describe_run([node for node in nodes if node.honest])
        left = self._time_left(run, max((node.step for node in nodes if node.honest), default=0), seconds)
        if isinstance(self._live, Live):
            # The clock comes before the table, because a terminal cuts off the end of a long table.
            clock = f"{seconds:.0f} s" + (f", {run}" if run else "") + left
            first = Headlines(headlines_of(nodes), commands=False)
            self._live.update(Group(first, Text(clock, style="dim"), _live_table(nodes, self._plan)))
        else:
            self._print((f"{run}: " if run else "") + _line(nodes, self._plan) + left, f"{seconds:4.0f} s  ")

    def _time_left(self, run: str, step: int, seconds: float) -> str:
        """Returns the words for the time that the run still needs at its pace so far, if that is some minutes."""
        if self._first is None or self._first[0] != run or step < self._first[1]:
            self._first, self._left = (run, step, seconds) if step else None, (step, "")
        elif step > self._left[0]:
            _, first, since = self._first
            minutes = (self._plan.values["training"]["steps"] - step) * (seconds - since) / (step - first) / 60
            self._left = (step, f"; about {minutes:.0f} min left" if minutes >= _MINUTES_MIN else "")
        return self._left[1]


class Bar(_Display):
    """The progress of a simulation of `total` units."""

    def __init__(self, console: Console, total: int, *, quiet: bool, unit: str = "runs") -> None:
        columns = (BarColumn(), MofNCompleteColumn(), TextColumn("{task.description}"), TimeRemainingColumn())
        self._bar = RichProgress(*columns, console=console, transient=True)
        super().__init__(console, self._bar, quiet=quiet)
        self._task = self._bar.add_task(unit, total=total)
        self._total, self._unit, self._violations = total, unit, 0

    def show(self, done: int, violations: int) -> None:
        self._violations = violations
        self.advance(done)

    def advance(self, done: int) -> None:
        words = f"{self._unit}, {self._violations} violations"
        if self._live is not None:
            self._bar.update(self._task, completed=done, description=words)
        else:
            self._print(f"{done} of {self._total} {words}")


def _live_table(nodes: list[NodeView], plan: TestnetConfig) -> Table:
    table = Table(title=f"{plan.nodes} nodes, {plan.byzantine} Byzantine", title_justify="left")
    for name in ("node", "step", "loss", "accuracy", "phase", "waiting for"):
        table.add_column(name, justify="right" if name in ("step", "loss", "accuracy") else "left")
    for node in nodes:
        found = node.latest
        table.add_row(
            Text(node.name) if node.honest else Text(f"{node.name} (Byzantine)", style="red"),
            f"{node.result['steps'] if node.result else node.step} / {plan.values['training']['steps']}",
            number(found.get("loss") if found else None, ".4f"),
            number(found.get("accuracy") if found else None, ".4f"),
            _end(node.exit) if node.exit is not None else _long_work(node) or (found["phase"] if found else "starting"),
            "" if node.exit is not None else few(node.waiting_for),
        )
    return table


def _long_work(node: NodeView) -> str | None:
    """What a node does, if it starts or its phase is long enough to read about."""
    from p2pnode.testbed.testnet.supervision import work_of

    if not node.status and node.pid is None:
        return "waits for torch and the task to load"
    return work_of(node) if not node.latest or node.latest.get("phase_seconds", 0) >= 1 else None


def _line(nodes: list[NodeView], plan: TestnetConfig) -> str:
    known = [(node, node.latest) for node in nodes if node.honest and node.exit is None and node.latest]
    if not known and any(node.honest and node.result for node in nodes):
        return "finishing"
    if not known:
        return "starting" + "".join(f", {one.name} {work}" for one in nodes[:1] if (work := _long_work(one)))
    slowest, its_status = min(known, key=lambda pair: pair[0].step)
    accuracies = [status["accuracy"] for _, status in known if status["accuracy"] is not None]
    accuracy = f", accuracy {number(min(accuracies), '.4f')} at least" if accuracies else ""
    missing = its_status["waiting_for"]
    waiting = f", {slowest.name} waits for {few(missing)}" if missing else ""
    in_turn = (slowest, *(node for node, _ in known))
    waiting += next((f", {node.name} {work}" for node in in_turn if (work := _long_work(node))), "")
    if its_status["phase"] == "evaluating":
        waiting = f", {slowest.name} tests its final model"
    return f"step {slowest.step} of {plan.values['training']['steps']}{accuracy}{waiting}"


def _end(code: int) -> str:
    return "done" if code == 0 else f"ended: {exit_code(code)}"
