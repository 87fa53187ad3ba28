"""Measures the time and the memory of large testnets, which run by the user's own command and with its defaults."""

import json
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from benchmarks.app import AsJson, BenchFailed, Steps, app, report, tracked
from benchmarks.support.memory import proportional
from p2pnode.config.site.home import NetworkFolder
from p2pnode.outputs.summary import SummaryJson

_LOOK_EVERY_S = 5.0
"""The time between two measurements of the memory. Each walks through the pages of all nodes."""


@dataclass(frozen=True, slots=True)
class Row:
    """The figures of one testnet.

    Args:
        delay_ms: the one-way delay between any two nodes.
        seconds: the wall time of the whole command.
        startup_seconds: the part of that until every honest node has completed a step.
        step_seconds: the mean time of a later step or round.
        pss_mib: the peak of the summed PSS of all processes.
        accuracy: that of the worst honest node.
        certified: the number of honest nodes that hold a certified model.
        models: the number of different files among these models.
    """

    recipe: str
    nodes: int
    byzantine: int
    delay_ms: float
    steps: int
    seconds: float
    startup_seconds: float
    step_seconds: float | None
    pss_mib: float
    accuracy: float | None
    certified: int
    models: int


@app.command("testnets")
def large_testnets(
    nodes: Annotated[int, typer.Option(min=1, help="Nodes of each testnet.")] = 64,
    recipe: Annotated[list[str] | None, typer.Option(help="Repeatable; default: trimmed and consensus.")] = None,
    byzantine: Annotated[list[int] | None, typer.Option(min=0, help="Repeatable; default: 1 and 10.")] = None,
    delay: Annotated[float, typer.Option(min=0, help="One-way delay between two nodes in ms; needs root.")] = 0.0,
    steps: Steps = None,
    as_json: AsJson = False,
) -> None:
    """Time large testnets with their defaults, and measure the memory of all their processes together."""
    networks = [(name, count) for name in recipe or ("trimmed", "consensus") for count in byzantine or (1, 10)]
    report(
        (measure(name, nodes, count, delay, steps) for name, count in tracked(networks)),
        as_json,
        "Whole testnets on this machine",
        "recipe nodes byzantine delay_ms steps accuracy certified models",
        "recipe byzantine seconds startup_seconds step_seconds pss_mib",
    )


def measure(recipe: str, nodes: int, byzantine: int, delay_ms: float, steps: int | None) -> Row:
    """Runs one testnet to its end.

    Raises:
        BenchFailed: if it fails, or the honest nodes of `consensus` do not all hold one certified model.
    """
    options = f"--recipe {recipe} --nodes {nodes} --byzantine {byzantine}" + f" --steps {steps}" * bool(steps)
    if delay_ms:  # A packet passes the links of both nodes.
        options += f" --engine netns --link-delay {delay_ms / 2:g}"
    with TemporaryDirectory(prefix="p2pnode-") as folder:
        out, began = Path(folder) / "net", time.monotonic()
        peak = _run([*options.split(), "--out", str(out), "--json"])
        seconds = time.monotonic() - began
        summary: SummaryJson = json.loads(NetworkFolder(out).summary.read_text(encoding="utf-8"))
    models = [node["model_file"] for node in summary["honest"] if node["certified"]]
    if recipe == "consensus" and (len(models), len(set(models))) != (nodes - byzantine, 1):
        raise BenchFailed(f"{options}: {len(models)} honest nodes hold {len(set(models))} certified models")
    rate = summary["steps_per_second"]
    return Row(
        recipe,
        nodes,
        byzantine,
        delay_ms,
        summary["steps"],
        seconds,
        summary["startup_seconds"],
        1 / rate if rate else None,
        peak / 2**20,
        summary["accuracy_min"],
        len(models),
        len(set(models)),
    )


def _run(options: list[str]) -> int:
    """Runs `p2pnode testnet`, and returns the peak memory of all its processes in bytes."""
    peak = 0
    with subprocess.Popen([sys.executable, "-m", "p2pnode", "testnet", *options], stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            peak = max(peak, proportional(process.pid))
            with suppress(subprocess.TimeoutExpired):
                process.wait(_LOOK_EVERY_S)
    if process.returncode:
        raise BenchFailed(f"p2pnode testnet {' '.join(options)} failed. Its error output is above.")
    return peak
