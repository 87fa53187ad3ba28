"""`top`: a live table of the nodes on this machine.

Each node is queried in its own thread, so a stopped node does not delay the others.
"""

import re
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import TypeAlias, TypedDict, final

from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from p2pnode import compat
from p2pnode.cli.rendering import ID_DIGITS, few, number
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.monitoring.client import node_status
from p2pnode.outputs.status import LatePeerJson, MissingPeerJson, ProposalJson, StatusJson
from p2pnode.system.json_text import dump_json

EVERY_S = 0.5
"""Interval of queries and updates: a late peer shows within a second."""

_TIMEOUT_S = 1.0

_TRAIL = 20
"""Samples for the speed in steps/s."""

_NUMBERS = ("step", "steps/s", "loss", "accuracy", "MiB")


@final
class UnansweredRowJson(TypedDict):
    """The row of a node that has never answered. It has the name of the node's home."""

    node: str
    silent: None


@final
class AnsweredRowJson(TypedDict):
    """The row of a node that has answered. Keys without a description are those of its latest status."""

    node: str
    silent: float
    """The seconds since that answer."""
    seconds: float
    step: int
    steps: int
    loss: float | None
    accuracy: float | None
    phase: str
    phase_seconds: float
    steps_per_second: float | None
    """The recent speed, by the node's own clock."""
    waiting_for: list[MissingPeerJson]
    """The status has these as `waiting.missing`."""
    late: list[LatePeerJson]
    banned: list[str]
    evidence: list[str]
    peak_rss_mib: float
    proposals: list[ProposalJson]


RowJson: TypeAlias = AnsweredRowJson | UnansweredRowJson


def homes_of(folders: Sequence[Path]) -> list[Home]:
    """The homes among these folders, and the homes inside the others.

    Raises:
        ConfigError: if a folder has none.
    """
    homes: list[Home] = []
    for folder in folders:
        below = sorted((file.parent for file in folder.glob("*/node.toml")), key=lambda path: _natural_order(path.name))
        found = [folder] if Home(folder).config.exists() else below
        if not found:
            raise ConfigError(
                f"{folder}: neither a home nor a folder of homes", remedy="name a home", code="home.none-in-folder"
            )
        homes += map(Home, found)
    return homes


def _natural_order(name: str) -> list[tuple[int, str]]:
    """Sorts node2 before node10."""
    return [(int(part), "") if part.isdigit() else (0, part) for part in re.split(r"(\d+)", name)]


class Watched:
    """The latest status of one node."""

    def __init__(self, home: Home, query: Callable[[Home], StatusJson]) -> None:
        self.home = home
        self._query = query
        self._status: StatusJson | None = None
        self._answered = 0.0
        self._pending: Future[StatusJson] | None = None
        self._trail: deque[tuple[float, int]] = deque(maxlen=_TRAIL)

    def update(self, threads: ThreadPoolExecutor, now: float) -> None:
        """Take the node's answer, if there is one, and query it again."""
        if self._pending is not None and not self._pending.done():
            return
        if self._pending is not None and self._pending.exception() is None:
            self._take(self._pending.result(), now)
        self._pending = threads.submit(self._query, self.home)

    def _take(self, status: StatusJson, now: float) -> None:
        if self._trail and status["seconds"] < self._trail[-1][0]:  # the node restarted
            self._trail.clear()
        self._status, self._answered = status, now
        self._trail.append((status["seconds"], status["steps_taken"]))

    def row(self, now: float) -> RowJson:
        """Returns the node's row for the table."""
        if (status := self._status) is None:
            return {"node": self.home.path.name, "silent": None}
        waiting = status["waiting"]
        return {
            "node": status["name"],
            "silent": round(now - self._answered, 3),
            "seconds": status["seconds"],
            "step": status["step"],
            "steps": status["steps"],
            "loss": status["loss"],
            "accuracy": status["accuracy"],
            "phase": status["phase"],
            "phase_seconds": status["phase_seconds"],
            "steps_per_second": self._rate(),
            "waiting_for": [] if waiting is None else waiting["missing"],
            "late": status["late"],
            "banned": status["banned"],
            "evidence": status["evidence"],
            "peak_rss_mib": status["peak_rss_mib"],
            "proposals": status["proposals"],
        }

    def _rate(self) -> float | None:
        """Steps per second, by the node's own clock."""
        if not self._trail or self._trail[-1][0] == self._trail[0][0]:
            return None
        (began, first), (ended, last) = self._trail[0], self._trail[-1]
        return round((last - first) / (ended - began), 3)


def watch(homes: Sequence[Home], every_s: float = EVERY_S) -> Iterator[list[RowJson]]:
    """The rows of all nodes, repeatedly."""
    nodes = [Watched(home, lambda home: node_status(home, _TIMEOUT_S)) for home in homes]
    threads = ThreadPoolExecutor(len(nodes), thread_name_prefix="top")
    try:
        for node in nodes:
            node.update(threads, time.monotonic())
        while True:
            time.sleep(every_s)
            now = time.monotonic()
            for node in nodes:
                node.update(threads, now)
            yield [node.row(now) for node in nodes]
    finally:
        threads.shutdown(wait=False, cancel_futures=True)


def show(homes: Sequence[Home], console: Console, every_s: float, *, once: bool, as_json: bool) -> None:
    """Show the table until Ctrl-C, live on a terminal or as JSON lines. Without a terminal or with `once`, print it
    once.

    Raises:
        P2PNodeError: if it is printed once and no node answers.
    """
    updates = watch(homes, every_s)
    if once or not (as_json or console.is_terminal):
        next(updates)  # the speed needs two samples
        rows = next(updates)
        if all(row["silent"] is None for row in rows):
            raise P2PNodeError("no node answers", remedy="start one with `p2pnode run HOME`", code="node.not-running")
        _print(rows, console, as_json=as_json)
        return
    try:
        if as_json:
            for rows in updates:
                _print(rows, console, as_json=True)
        else:
            with Live(console=console, auto_refresh=False) as live:
                for rows in updates:
                    live.update(table(rows), refresh=True)
    except KeyboardInterrupt:
        return


def _print(rows: list[RowJson], console: Console, *, as_json: bool) -> None:
    if as_json:
        print(dump_json({"at": round(time.time(), 3), "nodes": [*map(compat.with_former_keys, rows)]}), flush=True)
    else:
        console.print(table(rows))


def table(rows: list[RowJson]) -> Table:
    """A table of all nodes, which fits into 80 columns."""
    shown = Table(padding=0)
    for name in ("node", "step", "steps/s", "loss", "accuracy", "MiB", "phase", "peers"):
        shown.add_column(name, justify="right" if name in _NUMBERS else "left", no_wrap=name != "peers")
    for row in rows:
        if "step" not in row:
            shown.add_row(row["node"], *[""] * 5, Text("no answer yet", "dim"))
            continue
        silent = row["silent"] > 2 * _TIMEOUT_S
        phase = f"no answer for {row['silent']:.0f} s" if silent else f"{row['phase']} {row['phase_seconds']:.1f} s"
        shown.add_row(
            row["node"],
            f"{row['step']} / {row['steps']}",
            number(row["steps_per_second"], ".1f"),
            number(row["loss"], ".4f"),
            number(row["accuracy"], ".4f"),
            f"{row['peak_rss_mib']:.0f}",
            Text(phase, "bold red" if silent else ""),
            _peers(row),
        )
    if changes := {one["proposal"][:ID_DIGITS] for row in rows if "proposals" in row for one in row["proposals"]}:
        shown.caption = f"members propose {', '.join(sorted(changes))}: see `p2pnode members show HOME`"
    return shown


def _peers(row: AnsweredRowJson) -> str:
    """What is wrong with which peers, a line for each kind of trouble. `--json` has all."""
    kinds = {
        "missing": [f"{one['peer']} ({one['missing_part']})" for one in row["waiting_for"]],
        "late": [f"{one['peer']} ({one['seconds']:.1f} s)" for one in row["late"]],
        "banned": row["banned"],
        "proven": row["evidence"],
    }
    return "\n".join(f"{kind} {few(peers, most=3)}" for kind, peers in kinds.items() if peers)
