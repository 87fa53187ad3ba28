"""Both recipes beside torch's local SGD, with the same model, batches, learning rate and local steps.

The honest nodes tolerate as many faults as `trimmed` can, and use TLS. torch's ranks use plain TCP. The first round
counts for neither, nor does the last one of the nodes, which overlap shortens. Nodes lay images
out channels last; torch runs with that layout, and on loopback also without.
"""

import time
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from statistics import fmean, median
from typing import Annotated, NamedTuple

import numpy as np
import typer

from benchmarks.app import AsJson, BenchFailed, DataDir, Quick, Repeats, app, processor_seconds, report, tracked
from benchmarks.speed.rounds import run_ddp
from benchmarks.support.ddp_baseline import LR, MOMENTUM, Run
from benchmarks.support.networks import run_testnet
from p2pnode.cli.options import names
from p2pnode.config.consensus import DEFAULT_CODEC
from p2pnode.config.settings.differences import shortest_codec
from p2pnode.outputs.summary import SummaryJson
from p2pnode.testbed.testnet.netns import NetnsProvider
from p2pnode.testbed.testnet.processes import ProcessProvider
from p2pnode.testbed.testnet.testnet import NodeView
from p2pnode.training.tasks.registry import TASKS
from p2pnode.training.tasks.user_task import defaults_of

NODES = 5
ROUNDS, WIDE_ROUNDS, QUICK_ROUNDS = 12, 6, 2
OVERLAP, WHOLE = " --overlap", "trimmed --codec float32"

_WIDE_TASK = "benchmarks.support.wide_task:task"
_SEARCHED_ROUNDS = (6, 8, 10, 12, 16, 24, 32, 64)
"""Lengths of the runs that try to reach an accuracy. Evaluations within one run would slow it down."""


@dataclass(frozen=True, slots=True)
class Row:
    """One system.

    Args:
        speed_ratio: of its gradients a second to those of the fastest form of torch.
        bytes_per_round: that a node sends, without the whole model with which a chain of differences begins.
        cpu_seconds_per_round, peak_mib: of one node.
    """

    system: str
    seconds_per_round: float
    gradients_per_second: float
    speed_ratio: float
    bytes_per_round: int | None
    seconds_to_accuracy: float | None
    cpu_seconds_per_round: float | None
    peak_mib: float | None


class _Cost(NamedTuple):
    nbytes: int | None = None
    cpu_s: float | None = None
    peak_mib: float | None = None


@app.command("local-sgd")
def local_sgd(
    data_dir: DataDir = None,
    local_steps: Annotated[int, typer.Option(min=1, help="Gradients in a round.")] = 16,
    link_mbit: Annotated[float | None, typer.Option(min=1, help="10⁶ bits a second. Default: loopback.")] = None,
    accuracy: Annotated[float | None, typer.Option(min=0, max=1, help="Also time how long this takes.")] = None,
    skip: Annotated[str, typer.Option(help="A list of rows to leave out, such as torch,trimmed.")] = "",
    repeats: Repeats = None,
    quick: Quick = False,
    as_json: AsJson = False,
    nodes: Annotated[int, typer.Option(min=5, help="Nodes, and ranks of torch.")] = NODES,
    wide: Annotated[bool, typer.Option(help="Train 11.7 million weights on random data.")] = False,
) -> None:
    """Time rounds of both recipes beside torch's local SGD, which sends float16 over slow links."""
    source = _WIDE_TASK if wide else "digits" if data_dir is None else "mnist"
    task = defaults_of(source)
    rounds = QUICK_ROUNDS if quick else WIDE_ROUNDS if wide else ROUNDS
    with nullcontext() if link_mbit is None else NetnsProvider(nodes, link_mbit) as hosts:
        run = Run(source, data_dir, nodes, task.local_batch, rounds * local_steps, local_steps=local_steps)
        peers = {"torch": run, "torch, channels last": replace(run, channels_last=True)}
        if hosts is not None:
            peers = {"torch, channels last, float16": replace(run, channels_last=True, wire="float16")}
        peers = {name: peer for name, peer in peers.items() if peer.channels_last or name not in names(skip)}
        variants = ["", OVERLAP] if local_steps > 1 else [""]
        systems = [*peers, *(recipe + variant for recipe in ("consensus", "trimmed") for variant in variants), WHOLE]
        systems = [system for system in systems if system not in names(skip)]
        taken: dict[str, list[float]] = {system: [] for system in systems}
        costs, learned = {}, {}
        for system in tracked(systems * (repeats or 1)):
            if system in peers:
                taken[system].append(local_steps * run_ddp(peers[system], hosts).seconds)
            else:
                _, round_s, costs[system] = _run_nodes(system, run, 2 + rounds, hosts)
                taken[system].append(round_s)
        if accuracy is not None:
            for system, peer in peers.items():
                longest = replace(peer, steps=_SEARCHED_ROUNDS[-1] * local_steps, accuracy=accuracy)
                learned[system] = run_ddp(longest, hosts).seconds
            learned |= {system: _seconds_to(accuracy, system, run, hosts) for system in costs}
    seconds = {system: median(each) for system, each in taken.items()}
    best = min(seconds[system] for system in peers)
    rows = []
    for name, each in seconds.items():
        nbytes, cpu_s, peak_mib = costs.get(name, _Cost())
        rows.append(Row(name, each, local_steps / each, best / each, nbytes, learned.get(name), cpu_s, peak_mib))
    report(rows, as_json, f"{task.name}, {nodes} nodes, {local_steps} local steps, medians of interleaved runs")


def _run_nodes(system: str, run: Run, rounds: int, hosts: NetnsProvider | None) -> tuple[SummaryJson, float, _Cost]:
    """Returns the testnet's summary, the mean seconds of a round, and its other costs."""
    f, source = (run.world - 1) // 4, None if run.task in TASKS else run.task
    training = {"task": defaults_of(run.task).name, "steps": rounds, "local_batch": run.batch}
    recipe = {"name": system.split()[0], "local_steps": run.local_steps, "overlap": system.endswith(OVERLAP)}
    is_large = run.task != "digits"  # That model is too small for a codec.
    if is_chained := system.removesuffix(OVERLAP) == "trimmed" and is_large:
        recipe["codec"] = shortest_codec(f)
    elif recipe["name"] == "consensus":
        recipe["codec"] = DEFAULT_CODEC if is_large else "float32"
    values = {"f": f, "recipe": recipe, "training": {**training, "lr": LR, "momentum": MOMENTUM}}
    clock, provider = _ProcessorClock(), hosts or ProcessProvider()
    summary, finished = run_testnet(values, run.world, run.data_dir, watch=clock.read, source=source, provider=provider)
    histories = [history for _, history in finished]
    timed = [(one["steps"][0], one["steps"][-2]) for one in histories]
    seconds = fmean((last["time"] - first["time"]) / (last["step"] - first["step"]) for first, last in timed)
    load = clock.load(*(fmean(step["time"] for step in ends) for ends in zip(*timed, strict=True)))
    whole = is_chained * 4 * histories[0]["length"] * (run.world - 1)
    nbytes = (fmean(node["bytes_sent"] or 0 for node in summary["honest"]) - whole) / (rounds - is_chained)
    peak_mib = max(node["peak_rss_mib"] or 0 for node in summary["honest"])
    return summary, seconds, _Cost(round(nbytes), load and load * seconds, peak_mib)


class _ProcessorClock:
    """Samples the mean processor time of a testnet's nodes, where the system shows it."""

    def __init__(self) -> None:
        self._samples: dict[float, float] = {}

    def read(self, nodes: Sequence[NodeView]) -> None:
        with suppress(OSError):
            self._samples[time.time()] = fmean(processor_seconds(node.pid) for node in nodes)

    def load(self, began: float, ended: float) -> float | None:
        """Returns the share of a core that a node has used between these times, if samples lie between them."""
        if not any(began < at < ended for at in self._samples):
            return None
        ended = min(ended, max(self._samples))
        before, after = np.interp([began, ended], [*self._samples], [*self._samples.values()])
        return float(after - before) / (ended - began)


def _seconds_to(accuracy: float, system: str, run: Run, hosts: NetnsProvider | None) -> float:
    for rounds in _SEARCHED_ROUNDS:
        summary, *_ = _run_nodes(system, run, rounds, hosts)
        if (summary["accuracy_min"] or 0) >= accuracy and summary["steps_per_second"]:
            return (rounds - 1) / summary["steps_per_second"]
    raise BenchFailed(f"{system} did not reach {accuracy:g} in {rounds} rounds. Remedy: choose a lower --accuracy")
