"""Seconds until a network has learned over slow links: with a Byzantine node in it, and torch's DDP without one.

Each node or rank is a process in a network namespace of its own, behind a link of the same rate.
"""

import asyncio
import time
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from benchmarks.app import AsJson, BenchFailed, Repeats, app, report, tracked
from benchmarks.ddp_baseline import Run
from benchmarks.rounds import DDP, Network, run_ddp, settings_of
from p2pnode.testbed.testnet.netns import NetnsProvider
from p2pnode.testbed.testnet.provider import PORTS
from p2pnode.testbed.testnet.testnet import Testnet, TestnetConfig
from p2pnode.training import registry

NODES = 5
ATTACK = "sign-flip"
REPEATS = 1

_STALL_S = 600.0
_DDP_STEPS_MAX = 2000


@dataclass(frozen=True, slots=True)
class Row:
    """One network.

    Args:
        seconds: until every honest node was accurate enough.
        ratio_to_ddp: of the seconds; None unless the nodes exchange float32 after every gradient, as DDP does.
    """

    recipe: str
    byzantine: int
    local_steps: int
    wire: str
    seconds: float
    ratio_to_ddp: float | None


@app.command("slow-links")
def slow_links(
    data_dir: Annotated[Path, typer.Option(help="Folder with MNIST.")],
    link_mbit: Annotated[float, typer.Option(min=1, help="10⁶ bits a second of each link and direction.")] = 20,
    gradients: Annotated[int, typer.Option(min=2, help="Gradients of each node, enough for the accuracy.")] = 400,
    local_steps: Annotated[int, typer.Option(min=1, help="Gradients before each exchange of models.")] = 16,
    wire: Annotated[str, typer.Option(help="Number format of the nodes' vectors.")] = "float16",
    accuracy: Annotated[float, typer.Option(min=0, max=1, help="Accuracy that both must reach.")] = 0.97,
    repeats: Repeats = None,
    as_json: AsJson = False,
) -> None:
    """Time how long five nodes, one of them Byzantine, learn over slow links, and how long torch's DDP does."""
    networks = (Network(DDP, NODES), Network("trimmed", NODES, 1, local_steps=local_steps, wire=wire))
    taken: dict[Network, list[float]] = {network: [] for network in networks}
    with NetnsProvider(NODES, link_mbit) as hosts:
        for network in tracked(networks * (repeats or REPEATS)):
            run = _run_ddp if network.recipe == DDP else _run
            taken[network].append(run(network, hosts, data_dir, gradients, accuracy))
    baseline = median(taken[networks[0]])
    equal = (local_steps, wire) == (1, "float32")
    rows = [
        Row(one.recipe, one.f, one.local_steps, one.wire, median(times), median(times) / baseline if equal else None)
        for one, times in taken.items()
    ]
    caveat = "" if equal else ". The settings differ; local-sgd compares equal local steps"
    report(rows, as_json, f"Median seconds to an accuracy of {accuracy:g} over {link_mbit:g} Mbit/s{caveat}")


def _run(network: Network, hosts: NetnsProvider, data_dir: Path, gradients: int, accuracy: float) -> float:
    """The seconds of a run, after which every honest node is so accurate. The first step counts like an average one."""
    values = settings_of(network, data_dir, gradients)
    data = str(data_dir.resolve())
    with TemporaryDirectory(prefix="p2pnode-") as folder:
        out = Path(folder) / "net"
        plan = TestnetConfig(out, values, NODES, network.f, (ATTACK,), data, _STALL_S, evaluations=0, provider=hosts)
        summary = asyncio.run(Testnet(plan, time.time(), lambda _: None).run())
    if summary["accuracy_min"] < accuracy:
        raise BenchFailed(f"accuracy {summary['accuracy_min']:.3f} after {gradients} gradients. Remedy: choose more")
    return float(summary["steps"] / summary["steps_per_second"])


def _run_ddp(network: Network, hosts: NetnsProvider, data_dir: Path, _gradients: int, accuracy: float) -> float:
    """The seconds until DDP's model is so accurate."""
    meeting = f"{hosts.address(0)}:{PORTS[2]}"
    batch = registry.find("mnist").local_batch
    names = tuple(map(hosts.namespace, range(NODES)))
    return run_ddp(Run("mnist", data_dir, network.n, batch, _DDP_STEPS_MAX, meeting, names, accuracy))
