"""Seconds of a training over slow links: with a Byzantine node in the network, and torch without one.

Both take as many gradients, with the same batch size, learning rate, momentum, local steps and number format. torch
runs DDP for float32 after every gradient, else its local SGD. It cannot average int8, so nodes then run alone.

Each node or rank is a process in a network namespace of its own, behind a link of the same rate. Warm-up steps count
like average ones.
"""

import math
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from typing import Annotated, Any

import typer

from benchmarks.app import AsJson, BenchFailed, Repeats, app, report, tracked
from benchmarks.speed.rounds import CHANNELS_LAST, DDP, LAYOUTS, Network, run_ddp, settings_of
from benchmarks.support.ddp_baseline import WIRES, Run
from benchmarks.support.networks import run_testnet
from p2pnode.testbed.testnet.netns import NetnsProvider
from p2pnode.testbed.testnet.testnet import POLL_S

NODES = 5
ATTACK = "sign-flip"
REPEATS = 1
LOCAL_SGD = "local-sgd-gloo"


@dataclass(frozen=True, slots=True)
class Row:
    """One network.

    Args:
        accuracy: of the worst honest node in the end.
        ratio_to_ddp: of the seconds to those of torch in its faster layout; None without torch.
    """

    recipe: str
    byzantine: int
    local_steps: int
    wire: str
    layout: str
    seconds: float
    accuracy: float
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
    """Time five nodes, one of them Byzantine, that train over slow links, and torch with the same settings."""
    nodes = Network("trimmed", NODES, 1, local_steps=local_steps, wire=wire)
    method = DDP if (local_steps, wire) == (1, "float32") else LOCAL_SGD
    peers = [replace(nodes, recipe=method, f=0, vectors="plain", layout=layout) for layout in LAYOUTS if wire in WIRES]
    values = settings_of(nodes, data_dir, max(gradients, 2 * local_steps))
    taken: dict[Network, list[tuple[float, float]]] = {network: [] for network in (nodes, *peers)}
    with NetnsProvider(NODES, link_mbit) as hosts:
        for network in tracked([*taken] * (repeats or REPEATS)):
            seconds, reached = (_run_torch if network in peers else _run_nodes)(network, hosts, data_dir, values)
            if math.isnan(reached) or reached < accuracy:
                raise BenchFailed(f"{network.recipe} reached an accuracy of {reached:.3f}. Remedy: more --gradients")
            taken[network].append((seconds, reached))
    medians = {network: [median(each) for each in zip(*runs, strict=True)] for network, runs in taken.items()}
    best = min((medians[peer][0] for peer in peers), default=None)
    rows = [
        Row(one.recipe, one.f, local_steps, wire, one.layout, seconds, reached, seconds / best if best else None)
        for one, (seconds, reached) in medians.items()
    ]
    report(
        rows, as_json, f"Medians for {values['training']['steps'] * local_steps} gradients over {link_mbit:g} Mbit/s"
    )


def _run_nodes(network: Network, hosts: NetnsProvider, data_dir: Path, values: dict[str, Any]) -> tuple[float, float]:
    """The seconds of a run with these settings of a genesis, and the accuracy after it."""
    summary, _ = run_testnet(
        values, NODES, data_dir, byzantine=network.f, attacks=(ATTACK,), provider=hosts, poll_s=POLL_S
    )
    rate, accuracy = summary["steps_per_second"], summary["accuracy_min"]
    assert rate is not None, "the run has more than one step"
    return summary["steps"] / rate, math.nan if accuracy is None else accuracy


def _run_torch(network: Network, hosts: NetnsProvider, data_dir: Path, values: dict[str, Any]) -> tuple[float, float]:
    """The same for torch."""
    training = values["training"]
    run = Run(
        training["task"],
        data_dir,
        NODES,
        training["local_batch"],
        training["steps"] * network.local_steps,
        local_steps=None if network.recipe == DDP else network.local_steps,
        wire=network.wire,
        channels_last=network.layout == CHANNELS_LAST,
        evaluate=True,
        lr=training["lr"],
        momentum=training["momentum"],
        lr_decay_every=training["lr_decay_every"],
    )
    outcome = run_ddp(replace(run, steps=max(1, run.steps - run.warm_steps)), hosts)
    assert outcome.accuracy is not None
    return outcome.seconds * run.steps, outcome.accuracy
