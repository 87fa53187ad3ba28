"""What `p2pnode.attach` costs a training loop, beside as many loops without it: speed, memory and disk."""

import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from benchmarks.app import AsJson, BenchFailed, Quick, app, report
from benchmarks.overhead.large_model import forecast
from benchmarks.support.home_size import home_sizes
from p2pnode.cli.options import one_of
from p2pnode.config.site.home import Home
from p2pnode.loop import environment
from p2pnode.outputs.summary import SummaryJson, as_summary

MODELS = ("minilm", "distilgpt2", "lora", "mlp")

_MIB = 2**20


@dataclass(frozen=True)
class Row:
    """Sizes are in MiB, of the member with the most memory. `planned` ones are the forecasts of `p2pnode plan`."""

    model: str
    trainable: float
    plain_peak: float
    above_plain: float
    planned_above: float
    home: float
    planned_home: float
    home_peak: float
    planned_home_peak: float
    plain_steps_per_s: float
    speed_ratio: float


@app.command()
def loops(
    model: Annotated[str, typer.Option(help=f"One of {', '.join(MODELS)}; all but mlp are downloaded.")] = "minilm",
    nodes: Annotated[int, typer.Option(min=1, help="Loops that run at once.")] = 4,
    local_steps: Annotated[int, typer.Option(min=1, help="Optimizer steps of a round.")] = 32,
    rounds: Annotated[int, typer.Option(min=1, help="Rounds of the network.")] = 2,
    batch: Annotated[int, typer.Option(min=1, help="Samples of a step.")] = 8,
    fit: Annotated[bool, typer.Option("--fit", help="Train by p2pnode.fit instead of an attached loop.")] = False,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """Speed, memory and disk of attached training loops, beside as many plain ones. Needs Linux."""
    name, nodes = ("mlp", 1) if quick else (one_of("model", model, MODELS), nodes)
    with TemporaryDirectory() as temporary:
        plain, attached, net = (Path(temporary, each) for each in ("plain", "attached", "net"))

        def script(folder: Path) -> list[str]:
            folder.mkdir()
            arguments = (folder, name, batch, rounds * local_steps, "fit" if fit else "attach")
            return [sys.executable, "-m", "benchmarks.support.measured_loop", *map(str, arguments)]

        _run_plain(script(plain), nodes)
        home = Home(net / "node0")
        options = f"--nodes {nodes} --byzantine 0 --f {(nodes - 1) // 3} --local-steps {local_steps}"
        with home_sizes(home) as sizes:
            testnet(net, options, script(attached))
        (speed, peak), (plain_speed, plain_peak) = _measured(attached), _measured(plain)
        parameters, planned = forecast(home, rounds, fit=fit)
    memory = (4 * parameters, plain_peak, peak - plain_peak, planned.memory_bytes)
    disk = (sizes[-1], planned.disk_bytes, max(sizes), planned.disk_peak_bytes)
    values = [each / _MIB for each in (*memory, *disk)] + [plain_speed, speed / plain_speed]
    report([Row(name, *values)], as_json, f"{nodes} loops, {rounds} rounds of {local_steps} steps; MiB")


def testnet(out: Path, options: str, script: Sequence[str]) -> SummaryJson:
    """The summary of a testnet of this script."""
    command = [sys.executable, "-m", "p2pnode", "testnet", "--json", "--out", str(out), *options.split(), "--", *script]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if "honest" not in (summary := json.loads(done.stdout or "{}")):
        raise BenchFailed("the testnet failed; its error is above")
    return as_summary(summary)


def _run_plain(command: Sequence[str], nodes: int) -> None:
    common = os.environ | environment.of_shared_machine(nodes)
    common.pop(environment.HOME, None)
    with ExitStack() as running:
        processes = []
        for index in range(nodes):
            variables = common | environment.of_shard(index, nodes, 0, None)
            processes.append(running.enter_context(subprocess.Popen(command, env=variables)))
            running.callback(processes[-1].kill)
        while (codes := {process.poll() for process in processes}) != {0}:
            if any(codes):
                raise BenchFailed("a plain loop failed; its error is above")
            time.sleep(0.1)


def _measured(folder: Path) -> tuple[float, int]:
    """The mean speed and the largest peak of the loops."""
    found = [json.loads(file.read_bytes()) for file in folder.glob("*.json")]
    return statistics.fmean(each["speed"] for each in found), max(each["peak"] for each in found)
