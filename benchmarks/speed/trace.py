"""Draws one step of all nodes: which phase each of them was in, and when. So it shows what a step waits for.

The nodes are forks of this process, and ordinary nodes otherwise. All processes of a machine have the same clock.
"""

import json
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, ClassVar
from unittest.mock import patch

import typer
import uvloop
from rich.console import Console

from benchmarks.app import DataDir, app
from benchmarks.speed.rounds import Network, settings_of
from benchmarks.support.networks import in_forks
from p2pnode.config.site.home import Home
from p2pnode.monitoring.log import open_log
from p2pnode.monitoring.phase_timer import PhaseTimer
from p2pnode.node.runtime.build import build_node
from p2pnode.node.runtime.event_loop import PHASES

STEPS = 16
"""Steps of the run. One in the middle is drawn: the first ones compile and connect."""


@dataclass(frozen=True, slots=True)
class Recorded:
    """What one node did when, in monotonic seconds.

    Args:
        phases: name, begin and end of each time in a phase.
        steps: when it completed each step, by number. It may have skipped some.
    """

    phases: list[tuple[str, float, float]]
    steps: dict[int, float]


@app.command()
def trace(
    out: Annotated[Path, typer.Option(help="File to write.")] = Path("trace.json"),
    data_dir: DataDir = None,
    nodes: Annotated[int, typer.Option(min=5, help="Nodes that train together.")] = 5,
    local_steps: Annotated[int, typer.Option(min=1, help="Gradients before each exchange of models.")] = 1,
) -> None:
    """Draw one step of all nodes as a trace for https://ui.perfetto.dev, to see what a step waits for."""
    values = settings_of(Network("trimmed", nodes, 1, "plain", local_steps=local_steps), data_dir, STEPS * local_steps)
    recorded = in_forks(record, values, nodes, data_dir)
    out.write_text(json.dumps({"traceEvents": events(recorded, STEPS // 2)}))
    Console().print(f"{out} has one step of {nodes} nodes. Open it in https://ui.perfetto.dev")


class RecordingTimer(PhaseTimer):
    """Also records each time in a phase. Several threads in the same phase count as one."""

    recorded: ClassVar[list[tuple[str, float, float]]] = []
    """Of the one node in this process."""

    def __init__(self, order: Sequence[str], rest: str) -> None:
        super().__init__(order, rest)
        self._began = [0.0] * len(order)

    def enter(self, rank: int) -> None:
        super().enter(rank)
        if self._active[rank] == 1:
            self._began[rank] = time.monotonic()

    def leave(self, rank: int) -> None:
        super().leave(rank)
        if not self._active[rank]:
            self.recorded.append((self._names[rank], self._began[rank], time.monotonic()))


def record(home: Home) -> Recorded:
    """Run the node of a home to its end."""
    steps: dict[int, float] = {}
    with patch("p2pnode.node.runtime.build.PhaseTimer", RecordingTimer):
        log = open_log(home.log, home.path.name)
        node = build_node(home, log, on_step=lambda done: steps.update({done.step: time.monotonic()}))
    uvloop.run(node.run())
    return Recorded(RecordingTimer.recorded, steps)


def events(recorded: Sequence[Recorded], step: int) -> list[dict[str, Any]]:
    """One step in the Trace Event Format: a process for each node, with a thread for each phase.

    It begins when the first node completes the step before, and ends when the last node completes this one.
    """
    began, ended = (
        pick(node.steps[number] for node in recorded if number in node.steps)
        for pick, number in ((min, step - 1), (max, step))
    )
    drawn: list[dict[str, Any]] = []
    for pid, node in enumerate(recorded):
        drawn.append({"ph": "M", "name": "process_name", "pid": pid, "args": {"name": f"node{pid}"}})
        for tid, phase in enumerate(PHASES):
            drawn.append({"ph": "M", "name": "thread_name", "pid": pid, "tid": tid, "args": {"name": phase}})
        for phase, begin, end in node.phases:
            first, last = max(begin, began), min(end, ended)
            if first < last:
                place = {"pid": pid, "tid": PHASES.index(phase), "name": phase}
                drawn.append({"ph": "X", **place, "ts": 1e6 * (first - began), "dur": 1e6 * (last - first)})
    return drawn
