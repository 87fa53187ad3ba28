"""`consensus` beside torch's local SGD, with the same model, batches, learning rate and local steps.

Five honest nodes tolerate one fault, and use TLS. torch's ranks tolerate none, and use plain TCP. The first round
counts for neither, nor does the last one of the nodes, which overlap shortens. Nodes lay images
out channels last; torch runs with that layout, and on loopback also without.
"""

import asyncio
import json
import time
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from benchmarks.app import AsJson, BenchFailed, DataDir, Quick, Repeats, app, report, tracked
from benchmarks.speed.rounds import run_ddp
from benchmarks.support.ddp_baseline import LR, MOMENTUM, Run
from p2pnode.cli.options import names
from p2pnode.config.site.home import Home
from p2pnode.outputs.summary import SummaryJson
from p2pnode.testbed.testnet.netns import NetnsProvider
from p2pnode.testbed.testnet.provider import PORTS, free_ports
from p2pnode.testbed.testnet.testnet import Testnet, TestnetConfig
from p2pnode.training.tasks import registry

NODES, F = 5, 1
ROUNDS, QUICK_ROUNDS = 12, 2
OVERLAP = "consensus --overlap"

_STALL_S = 600.0
_SEARCHED_ROUNDS = (6, 8, 10, 12, 16, 24, 32, 64)
"""Lengths of the runs that try to reach an accuracy. Evaluations within one run would slow it down."""


@dataclass(frozen=True, slots=True)
class Row:
    """One system.

    Args:
        speed_ratio: of its gradients a second to those of the fastest form of torch.
        bytes_per_round: that a node sends.
    """

    system: str
    seconds_per_round: float
    gradients_per_second: float
    speed_ratio: float
    bytes_per_round: int | None
    seconds_to_accuracy: float | None


@app.command("local-sgd")
def local_sgd(
    data_dir: DataDir = None,
    local_steps: Annotated[int, typer.Option(min=2, help="Gradients in a round.")] = 16,
    link_mbit: Annotated[float | None, typer.Option(min=1, help="10⁶ bits a second. Default: loopback.")] = None,
    accuracy: Annotated[float | None, typer.Option(min=0, max=1, help="Also time how long this takes.")] = None,
    skip: Annotated[str, typer.Option(help="A list of rows to leave out, such as torch,trimmed.")] = "",
    repeats: Repeats = None,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """Time rounds of consensus beside torch's local SGD, which sends float16 over slow links."""
    task = registry.find("digits" if data_dir is None else "mnist")
    rounds = QUICK_ROUNDS if quick else ROUNDS
    with nullcontext() if link_mbit is None else NetnsProvider(NODES, link_mbit) as hosts:
        run = Run(task.name, data_dir, NODES, task.local_batch, rounds * local_steps, "", local_steps=local_steps)
        peers = {"torch": run, "torch, channels last": replace(run, channels_last=True)}
        if hosts is not None:
            peers = {"torch, channels last, float16": replace(run, channels_last=True, wire="float16")}
        peers = {name: peer for name, peer in peers.items() if peer.channels_last or name not in names(skip)}
        systems = [*peers, "consensus", OVERLAP, *(["trimmed"] if hosts is None else [])]
        systems = [system for system in systems if system not in names(skip)]
        taken: dict[str, list[float]] = {system: [] for system in systems}
        sent, learned = {}, {}
        for system in tracked(systems * (repeats or 1)):
            if system in peers:
                taken[system].append(local_steps * _run_torch(peers[system], hosts))
            else:
                summary, round_s = _run_nodes(system, run, 2 + rounds, hosts)
                taken[system].append(round_s)
                sent[system] = round(fmean(node["bytes_sent"] or 0 for node in summary["honest"]) / summary["steps"])
        if accuracy is not None:
            for system, peer in peers.items():
                longest = replace(peer, steps=_SEARCHED_ROUNDS[-1] * local_steps, accuracy=accuracy)
                learned[system] = _run_torch(longest, hosts)
            learned["consensus"] = _seconds_to(accuracy, run, hosts)
    seconds = {system: median(each) for system, each in taken.items()}
    best = min(seconds[system] for system in peers)
    rows = [Row(name, s, local_steps / s, best / s, sent.get(name), learned.get(name)) for name, s in seconds.items()]
    report(rows, as_json, f"{task.name}, {NODES} nodes, {local_steps} local steps, medians of interleaved runs")


def _run_torch(run: Run, hosts: NetnsProvider | None) -> float:
    if hosts is None:
        return run_ddp(replace(run, store=f"127.0.0.1:{free_ports(1)[0]}")).seconds
    namespaces = tuple(map(hosts.namespace, range(NODES)))
    return run_ddp(replace(run, store=f"{hosts.address(0)}:{PORTS[2]}", hosts=namespaces)).seconds


def _run_nodes(system: str, run: Run, rounds: int, hosts: NetnsProvider | None) -> tuple[SummaryJson, float]:
    """Returns the testnet's summary, and the mean seconds of a round."""
    training = {"task": run.task, "steps": rounds, "local_batch": run.batch, "lr": LR, "momentum": MOMENTUM}
    recipe = {"name": system.split()[0], "local_steps": run.local_steps, "overlap": system == OVERLAP}
    values = {"f": F, "recipe": recipe, "training": training}
    data = None if run.data_dir is None else str(Path(run.data_dir).resolve())
    with TemporaryDirectory(prefix="p2pnode-") as folder:
        plan = TestnetConfig(Path(folder) / "net", values, NODES, 0, (), data, _STALL_S, evaluations=0, poll_s=1.0)
        net = Testnet(plan if hosts is None else replace(plan, provider=hosts), time.time(), lambda _: None)
        summary = asyncio.run(net.run())
        homes = [Home(plan.out / node["name"]) for node in summary["honest"]]
        return summary, fmean(map(_seconds_per_round, homes))


def _seconds_per_round(home: Home) -> float:
    first, *_, last, _ = json.loads(home.history.read_bytes())["steps"]
    return float((last["time"] - first["time"]) / (last["step"] - first["step"]))


def _seconds_to(accuracy: float, run: Run, hosts: NetnsProvider | None) -> float:
    for rounds in _SEARCHED_ROUNDS:
        summary, _ = _run_nodes("consensus", run, rounds, hosts)
        if (summary["accuracy_min"] or 0) >= accuracy and summary["steps_per_second"]:
            return (rounds - 1) / summary["steps_per_second"]
    raise BenchFailed(f"consensus did not reach {accuracy:g} in {rounds} rounds. Remedy: choose a lower --accuracy")
