"""`top`: a live table of the nodes on this machine.

Each node is queried in its own thread, so a stopped node does not delay the others.
"""

import re
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Executor, Future, wait
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypedDict, final

import typer
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from p2pnode.cli.operate.finished import FinishedNode, finished_node
from p2pnode.cli.rendering.cells import few
from p2pnode.cli.rendering.headlines import Headlines
from p2pnode.config.site.home import Home
from p2pnode.errors import EXIT_FAILED, ConfigError, P2PNodeError
from p2pnode.findings import Finding
from p2pnode.monitoring.client import TIMEOUT_S, NodeNotRunning, node_status
from p2pnode.monitoring.headlines import HeadlineJson, Observation, headlines
from p2pnode.node.endings.record import read_record
from p2pnode.node.endings.states import RunRecord
from p2pnode.outputs.status import LatePeerJson, MissingPeerJson, ProposalJson, StatusJson
from p2pnode.system.files import exists
from p2pnode.system.json_text import dump_json
from p2pnode.system.user_text import ID_DIGITS, number

EVERY_S = 0.5
"""Interval of queries and updates: a late peer shows within a second."""

_TIMEOUT_S = 1.0

_FIRST_ANSWER_S = 2 * TIMEOUT_S
"""A single table waits at most so long for a busy machine to query its nodes and read their homes."""

_TRAIL = 20
"""Samples for the speed in steps/s."""

_STEPS_MIN, _WATCHED_MIN_S = 3, 5.0
"""A speed needs so many steps, or so much time. Half a second of slow rounds would show none, or one too many."""

_NUMBERS = ("step", "steps/s", "loss", "accuracy", "MiB")


@final
class UnansweredRowJson(TypedDict):
    """The row of a node that has never answered. It has the name of the node's home."""

    node: str
    silent: None
    running: bool
    """False if it is known that no process runs the node."""


@final
class AnsweredRowJson(TypedDict):
    """The row of a node that has answered or finished. Keys without a description are those of its latest status."""

    node: str
    silent: float
    """The seconds since that answer, or since its result."""
    running: bool
    """False if it is known that no process runs the node."""
    seconds: float
    step: int
    steps: int
    loss: float | None
    accuracy: float | None
    kept_step: int | None
    """The step of the model with these scores, if the run ends with that in place of its last one."""
    phase: str
    """As in the status. A node that has its result is `finished` or `failed`."""
    phase_seconds: float
    steps_per_second: float | None
    """The recent speed, by the node's own clock; null until `top` has seen enough steps."""
    waiting_for: list[MissingPeerJson]
    """The status has these as `waiting.missing`."""
    late: list[LatePeerJson]
    banned: list[str]
    evidence: list[str]
    peak_rss_mib: float
    proposals: list[ProposalJson]


type RowJson = AnsweredRowJson | UnansweredRowJson


@dataclass(frozen=True, slots=True)
class Overview:
    """Holds what `top` shows at one moment.

    Args:
        errors: They say why nodes that may be running have not answered their latest query.
    """

    rows: list[RowJson]
    headlines: list[HeadlineJson]
    errors: Sequence[P2PNodeError] = ()

    @property
    def is_over(self) -> bool:
        """Whether no node runs, and one has a result. A testnet stops its attackers before they have theirs."""
        has_result = any("phase" in row and row["phase"] in ("finished", "failed") for row in self.rows)
        return has_result and not any(row["running"] for row in self.rows)

    @property
    def proven(self) -> set[str]:
        return {proof["accused"] for headline in self.headlines for proof in headline["proofs"]}

    def __rich__(self) -> Group:
        return Group(Headlines(self.headlines, commands=False), table(self.rows, self.proven))


def homes_of(folders: Sequence[Path]) -> list[Home]:
    """The homes among these folders, and the homes inside the others.

    Raises:
        ConfigError: if a folder has none.
    """
    homes: list[Home] = []
    for folder in folders:
        below = sorted((file.parent for file in folder.glob("*/node.toml")), key=lambda path: _natural_order(path.name))
        found = [folder] if exists(Home(folder).config) else below
        if not found:
            raise ConfigError(
                f"{folder}: neither a home nor a folder of homes", remedy="name a home", code="home.none-in-folder"
            )
        homes += map(Home, found)
    return homes


def _natural_order(name: str) -> list[tuple[int, str]]:
    """Sorts node2 before node10."""
    return [(int(part), "") if part.isdigit() else (0, part) for part in re.split(r"(\d+)", name)]


class _DaemonThreads(Executor):
    """Runs each job in a thread of its own. Unlike that of a pool, a thread that hangs does not delay the exit."""

    def submit[**P, T](self, job: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()

        def run() -> None:
            try:
                future.set_result(job(*args, **kwargs))
            except Exception as error:
                future.set_exception(error)

        threading.Thread(target=run, name="top", daemon=True).start()
        return future


class Watched:
    """The latest status of one node, or its result once it has ended."""

    def __init__(self, home: Home, query: Callable[[Home], StatusJson]) -> None:
        self.home = home
        self._query = query
        self._status: StatusJson | None = None
        self._finished: FinishedNode | None = None
        self._record = RunRecord()
        self._running = True
        self._answered = 0.0
        self.pending: Future[StatusJson | FinishedNode | None] | None = None
        self.error: P2PNodeError | None = None
        self._trail: deque[tuple[float, int]] = deque(maxlen=_TRAIL)

    def update(self, threads: Executor, now: float) -> None:
        """Take the node's answer, if there is one, and query it again."""
        if self.pending is not None:
            if not self.pending.done():
                return
            error = self.pending.exception()
            self.error = error if isinstance(error, P2PNodeError) else None
            if error is not None:  # it starts, stops or hangs
                self._running, self._finished = True, None
            elif isinstance(found := self.pending.result(), dict):
                self._take(found, now)
            else:
                self._running, self._finished = False, found
        self.pending = threads.submit(self._look)

    def _look(self) -> StatusJson | FinishedNode | None:
        try:
            return self._query(self.home)
        except P2PNodeError as error:
            before, self._record = self._record, read_record(self.home)
            if not isinstance(error, NodeNotRunning) or self._record.state == "running":
                raise
            return (self._finished if self._record == before else None) or finished_node(self.home)

    def _take(self, status: StatusJson, now: float) -> None:
        if self._trail and status["seconds"] < self._trail[-1][0]:  # the node restarted
            self._trail.clear()
        self._status, self._answered, self._running, self._finished = status, now, True, None
        self._trail.append((status["seconds"], status["steps_taken"]))

    def observation(self, now: float) -> Observation:
        if self._finished is not None:
            return self._finished.observation
        seen = Observation(self.home.path.name)
        if self._status is not None:
            ended = not self._running or self._record.has_result
            seen = Observation.of(self._status, now - self._answered, self.home, ended=ended)
        error = None if self._running else self._record.last_error
        return seen if error is None else replace(seen, failure=error.message)

    def row(self, now: float) -> RowJson:
        """Returns the node's row for the table."""
        if self._finished is not None:
            return _finished_row(self._finished)
        if (status := self._status) is None:
            return {"node": self.home.path.name, "silent": None, "running": self._running}
        waiting = status["waiting"]
        return {
            "node": status["name"],
            "silent": round(now - self._answered, 3),
            "running": self._running,
            "seconds": status["seconds"],
            "step": status["step"],
            "steps": status["steps"],
            "loss": status["loss"],
            "accuracy": status["accuracy"],
            "kept_step": status["evaluated_step"] if status.get("is_kept") else None,
            "phase": "failed" if status.get("failure") else status["phase"],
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
        """Steps per second, by the node's own clock. It is None if the samples are too close together to tell."""
        if not self._trail:
            return None
        (began, first), (ended, last) = self._trail[0], self._trail[-1]
        if ended == began or (last - first < _STEPS_MIN and ended - began < _WATCHED_MIN_S):
            return None
        return round((last - first) / (ended - began), 3)


def _finished_row(node: FinishedNode) -> AnsweredRowJson:
    result, age = node.result, round(time.time() - (node.record.since or time.time()), 3)
    return {
        "node": node.name,
        "silent": age,
        "running": False,
        "seconds": result.get("seconds", 0.0),
        "step": node.step,
        "steps": node.steps,
        "loss": result.get("loss"),
        "accuracy": result.get("accuracy"),
        "kept_step": None if node.kept_step == node.step else node.kept_step,
        "phase": "failed" if node.record.failure else "finished",
        "phase_seconds": age,
        "steps_per_second": None,
        "waiting_for": [],
        "late": [],
        "banned": [],
        "evidence": [proof["accused"] for proof in node.proofs],
        "peak_rss_mib": result.get("peak_rss_mib", 0.0),
        "proposals": [],
    }


def watch(homes: Sequence[Home], every_s: float = EVERY_S, *, is_patient: bool = False) -> Iterator[Overview]:
    """Yields an overview of all nodes at intervals, up to one that is over.

    Args:
        is_patient: Each node has as long to answer as for `status`, and the first overview awaits these answers.
    """
    timeout_s = TIMEOUT_S if is_patient else _TIMEOUT_S
    nodes, threads = [Watched(home, lambda home: node_status(home, timeout_s)) for home in homes], _DaemonThreads()
    for node in nodes:
        node.update(threads, time.monotonic())
    if is_patient:
        wait([node.pending for node in nodes if node.pending is not None], _FIRST_ANSWER_S)
    while True:
        time.sleep(every_s)
        now = time.monotonic()
        for node in nodes:
            node.update(threads, now)
        overview = Overview(
            [node.row(now) for node in nodes],
            headlines([node.observation(now) for node in nodes]),
            [node.error for node in nodes if node.error is not None],
        )
        yield overview
        if overview.is_over:
            return


def show(homes: Sequence[Home], console: Console, every_s: float, *, once: bool, as_json: bool) -> None:
    """Shows the nodes until they have finished, or until Ctrl-C: live on a terminal, or as JSON lines.

    Without a terminal or with `once`, it prints them once.

    Raises:
        P2PNodeError: if they are printed once, and no node answers or has finished.
        typer.Exit: if they are printed once, and only finished nodes are found. Scripts wait for the end by this code.
    """
    if once or not (as_json or console.is_terminal):
        updates = watch(homes, every_s, is_patient=True)
        first = next(updates)
        overview = next(updates, first)  # the speed needs two samples
        if all(row["silent"] is None for row in overview.rows):
            raise _no_answer(overview)
        _print(overview, console, as_json=as_json)
        if not any(row["running"] and row["silent"] is not None for row in overview.rows):
            raise typer.Exit(EXIT_FAILED)
        return
    updates = watch(homes, every_s)
    with suppress(KeyboardInterrupt):
        if as_json:
            for overview in updates:
                _print(overview, console, as_json=True)
        else:
            _show_live(updates, console)


def _no_answer(overview: Overview) -> P2PNodeError:
    """Advises starting a node only if it is known that none runs."""
    if overview.errors:
        return overview.errors[0]
    if any(row["running"] for row in overview.rows):
        return P2PNodeError(
            f"no node answers within {_FIRST_ANSWER_S:.0f} s",
            remedy="check the load of this machine, and the disk of the homes",
            code="node.no-answer",
        )
    text, remedy = "no node answers", "start one with `p2pnode run HOME`"
    for headline in overview.headlines:
        if headline["kind"] == "failed":
            stored = Finding.of("run.failed", "bad", headline["text"].rstrip("."))
            text, remedy = (
                f"{text}, after an error at {stored.text}",
                stored.remedy or f"remove the cause, and {remedy}",
            )
    return P2PNodeError(text, remedy=remedy, code="node.not-running")


def _show_live(updates: Iterator[Overview], console: Console) -> None:
    """The last overview stays on the terminal, with all its rows."""
    latest = None
    try:
        with Live(console=console, auto_refresh=False, transient=True) as live:
            for latest in updates:
                live.update(latest, refresh=True)
    finally:
        if latest is not None:
            _print(latest, console, as_json=False)


def _print(overview: Overview, console: Console, *, as_json: bool) -> None:
    if as_json:
        line = {"at": round(time.time(), 3), "headlines": overview.headlines, "nodes": overview.rows}
        print(dump_json(line), flush=True)
    else:
        console.print(Headlines(overview.headlines), soft_wrap=True)
        console.print(table(overview.rows, overview.proven))


def table(rows: list[RowJson], proven: Collection[str] = ()) -> Table:
    """Returns a table of these nodes, which fits into 80 columns.

    Args:
        proven: the members that the headlines accuse. No row repeats them.
    """
    shown = Table(padding=0, caption_justify="left")
    for name in ("node", "step", "steps/s", "loss", "accuracy", "MiB", "phase", "peers"):
        shown.add_column(name, justify="right" if name in _NUMBERS else "left", overflow="fold")
    for row in rows:
        node = Text(row["node"], "magenta" if row["node"] in proven else "")
        if "step" not in row:
            shown.add_row(node, *[""] * 5, Text("no answer yet" if row["running"] else "not running", "dim"))
            continue
        shown.add_row(
            node,
            f"{row['step']} / {row['steps']}",
            number(row["steps_per_second"], ".1f"),
            number(row["loss"], ".4f"),
            number(row["accuracy"], ".4f"),
            f"{row['peak_rss_mib']:.0f}",
            _phase(row),
            _peers(row, proven) if row["running"] else "",
        )
    notes = []
    kept = {row["node"]: row["kept_step"] for row in rows if "kept_step" in row}
    for step in sorted({one for one in kept.values() if one is not None}):
        names = [name for name in kept if kept[name] == step]
        notes.append(f"scores of the kept model of step {step}: {few(names, most=3)}")
    if changes := {one["proposal"][:ID_DIGITS] for row in rows if "proposals" in row for one in row["proposals"]}:
        notes.append(f"members propose {', '.join(sorted(changes))}: see `p2pnode members show HOME`")
    shown.caption = "\n".join(notes)
    return shown


def _phase(row: AnsweredRowJson) -> Text:
    if row["phase"] == "finished":
        return Text("finished")
    if row["phase"] == "failed" or not row["running"]:
        return Text("failed" if row["phase"] == "failed" else "not running", "bold red")
    if row["silent"] > 2 * _TIMEOUT_S:
        return Text(f"no answer for {row['silent']:.0f} s", "bold red")
    return Text(f"{row['phase']} {row['phase_seconds']:.1f} s")


def _peers(row: AnsweredRowJson, proven: Collection[str]) -> str:
    """Returns a line for each kind of trouble with peers. To be awaited is none: each step waits for some peer."""
    unlinked = {one["peer"]: "" for one in row["waiting_for"] if not one["connected"]}
    kinds = {
        "no link to": unlinked,
        "late": {one["peer"]: f" ({one['seconds']:.1f} s)" for one in row["late"] if one["peer"] not in unlinked},
        "banned": dict.fromkeys(row["banned"], ""),
    }
    named = {kind: [peer + more for peer, more in peers.items() if peer not in proven] for kind, peers in kinds.items()}
    return "\n".join(f"{kind} {few(peers, most=3)}" for kind, peers in named.items() if peers)
