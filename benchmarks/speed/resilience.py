"""What Byzantine resilience costs real nodes beside plain averaging, for GuanYu (1905.03853) and Garfield (2010.05888).

The nodes are forks of this process, and ordinary nodes otherwise, with sockets, TLS and files. Nobody attacks. A node
is measured from the end of its first steps to the end of its last one, so neither its start nor its evaluation counts.

The parts of a step are CPU seconds of the node's threads. A thread that waits for a shared core adds nothing to them.
"""

import statistics
import threading
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar
from unittest.mock import patch

import uvloop

from benchmarks.app import BenchFailed
from benchmarks.speed.rounds import PLAIN
from benchmarks.support.networks import in_forks
from p2pnode.config.site.home import Home
from p2pnode.monitoring.log import open_log
from p2pnode.monitoring.phase_timer import PhaseTimer
from p2pnode.node.runtime.build import build_node
from p2pnode.node.runtime.worker import Step

WARM_STEPS = 3
"""These first steps are not measured, because the nodes connect and load their compiled rules in them."""

PARTS = {"gradient": "gradient", "aggregation": "aggregation", "hash": "communication"}
"""The part of a step for which each of these phases of the worker's thread counts."""


@dataclass(frozen=True, slots=True)
class Row:
    """The cost of one recipe. Times and bytes are means for one node and one update.

    Args:
        accuracy: that of the worst node after the last step.
        updates_per_second: by the clock.
        updates_per_cpu_second: by the CPU time of all threads of a node.
        gradient_ms, aggregation_ms: the CPU time of training, and of the rules.
        communication_ms: that of the event loop, which runs sockets, TLS and the protocol, and of hashing vectors.
        other_ms: the remaining CPU time, mostly of the journal on disk and of the monitoring.
        communication_share, aggregation_share: of the CPU time that the recipe adds to plain averaging.
    """

    recipe: str
    accuracy: float
    updates_per_second: float
    updates_per_cpu_second: float
    sent_mb: float
    gradient_ms: float
    aggregation_ms: float
    communication_ms: float
    other_ms: float
    communication_share: float | None
    aggregation_share: float | None


class CpuTimer(PhaseTimer):
    """Also adds up the CPU time of the worker's phases. They do not overlap, as one thread runs them."""

    spent: ClassVar[dict[str, float]] = dict.fromkeys(PARTS.values(), 0.0)
    """The seconds of the one node in this process, by part."""

    def enter(self, rank: int) -> None:
        super().enter(rank)
        self._add(rank, -1)

    def leave(self, rank: int) -> None:
        self._add(rank, 1)
        super().leave(rank)

    def _add(self, rank: int, sign: int) -> None:
        if (part := PARTS.get(self._names[rank])) and threading.current_thread() is not threading.main_thread():
            self.spent[part] += sign * time.thread_time()


def for_the_paper(
    seed: int, data_dir: Path | None, *, recipe: str, nodes: int, f: int, training: Mapping[str, Any]
) -> Iterator[Row]:
    """Trains by plain averaging and then by the recipe, and yields a row for each.

    Args:
        f: the Byzantine nodes that the recipe tolerates.
        training: the table of that name in the genesis of both networks.

    Raises:
        ConfigError: if a setting is wrong, or a data file is missing.
        BenchFailed: if a node did not finish.
    """
    plain, resilient = (
        measure({"seed": seed, "f": tolerated, "recipe": {"name": name}, "training": dict(training)}, nodes, data_dir)
        for name, tolerated in ((PLAIN, 0), (recipe, f))
    )
    yield row_of(PLAIN, plain, plain)
    yield row_of(recipe, resilient, plain)


def row_of(recipe: str, cost: Mapping[str, float], plain: Mapping[str, float]) -> Row:
    """Compares a result of `measure` with that of plain averaging."""
    parts = {part: cost[part] for part in PARTS.values()}
    parts["other"] = cost["cpu"] - sum(parts.values())
    added = cost["cpu"] - plain["cpu"]
    communication, aggregation = (
        (cost[part] - plain[part]) / added if added > 0 else None for part in ("communication", "aggregation")
    )
    return Row(
        recipe,
        cost["accuracy"],
        1 / cost["clock"],
        1 / cost["cpu"],
        cost["sent"] / 1e6,
        **{f"{part}_ms": 1e3 * seconds for part, seconds in parts.items()},
        communication_share=communication,
        aggregation_share=aggregation,
    )


def measure(values: Mapping[str, Any], nodes: int, data_dir: Path | None) -> dict[str, float]:
    """Runs the network of these genesis values, and returns the means of `record` with the least accuracy."""
    recorded = in_forks(record, values, nodes, data_dir, evaluate_every=0)
    means = {name: statistics.mean(node[name] for node in recorded) for name in recorded[0]}
    return means | {"accuracy": min(node["accuracy"] for node in recorded)}


def record(home: Home) -> dict[str, float]:
    """Runs the node of a home to its end. Returns its accuracy, and the seconds and the bytes of one update."""
    event_loop = time.pthread_getcpuclockid(threading.get_ident())
    totals: dict[int, dict[str, float]] = {}

    def note(done: Step) -> None:
        totals[done.step] = CpuTimer.spent | {"clock": time.monotonic(), "cpu": time.process_time()}
        totals[done.step]["communication"] += time.clock_gettime(event_loop)

    with patch("p2pnode.node.runtime.build.PhaseTimer", CpuTimer):
        node = build_node(home, open_log(home.log, home.path.name), on_step=note)
    finished = uvloop.run(node.run())
    evaluation, measured = node.worker.evaluation, [step for step in totals if step >= WARM_STEPS]
    if finished is None or evaluation is None or evaluation.accuracy is None or len(measured) < 2:
        raise BenchFailed(f"{home.path.name} has no accuracy, or took fewer than {WARM_STEPS + 1} steps")
    first, last = min(measured), max(measured)
    cost = {name: (total - totals[first][name]) / (last - first) for name, total in totals[last].items()}
    return cost | {"sent": node.status()["bytes_sent"] / last, "accuracy": evaluation.accuracy}
