"""What scoring the common model costs a run of real nodes, at the default interval."""

import json
import statistics
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from benchmarks.app import AsJson, BenchFailed, Repeats, app, report, tracked

NETWORKS = ("--task digits", "--task digits --keep-best")
"""Options of `testnet`."""


@dataclass(frozen=True, slots=True)
class Row:
    """Medians over pairs of runs. The time is from the first round's end to the result.

    Args:
        ratio: of the times with and without scores, which is noisy on a busy machine.
        share: of the time with scores: measuring the model, less the last evaluation that both runs have, and the
            closing rounds of scores, each taken as long as a training round without its gradients.
    """

    network: str
    rounds: int
    with_s: float
    without_s: float
    ratio: float
    share: float


@dataclass(frozen=True, slots=True)
class Run:
    """Seconds of a node, as the mean over all."""

    rounds: int
    seconds: float
    evaluation: float
    exchange: float


@app.command("scores")
def scores(
    network: Annotated[list[str] | None, typer.Option(help="Options of a testnet, instead of the usual two.")] = None,
    repeats: Repeats = None,
    as_json: AsJson = False,
) -> None:
    """Measure what scoring the common model costs, with two sites."""
    rows = (_measure(one, repeats or 3) for one in tracked(network or NETWORKS))
    report(rows, as_json, "Scores at the default interval, and none")


def _measure(network: str, repeats: int) -> Row:
    options = network.split()
    plain = ["--score-every=0", "--evaluations=0", *(one for one in options if one != "--keep-best")]
    pairs = [(_run(["--evaluations=1", *options]), _run(plain)) for _ in range(repeats)]
    closing, median = 1 + ("--keep-best" in options), statistics.median
    return Row(
        network,
        pairs[0][0].rounds,
        median(on.seconds for on, _ in pairs),
        median(off.seconds for _, off in pairs),
        median(on.seconds / off.seconds for on, off in pairs),
        median((on.evaluation - off.evaluation + closing * on.exchange) / on.seconds for on, off in pairs),
    )


def _run(options: Sequence[str]) -> Run:
    with TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "p2pnode", "testnet", "--recipe=consensus", "--nodes=2", "--byzantine=0"]
        done = subprocess.run([*command, "--f=0", f"--out={folder}/net", *options], capture_output=True, check=False)
        if done.returncode:
            raise BenchFailed(f"testnet {' '.join(options)}: {done.stderr[-500:].decode(errors='replace')}")
        files = sorted(Path(folder).glob("net/*/result.json"))
        results, ends = [json.loads(file.read_text()) for file in files], [file.stat().st_mtime for file in files]
    mean, rounds = statistics.mean, results[0]["steps"]
    seconds = mean(end - result["first_step_at"] for result, end in zip(results, ends, strict=True))
    evaluation, gradient = (mean(result["phases"][name] for result in results) for name in ("evaluation", "gradient"))
    return Run(rounds, seconds, evaluation, max(0.0, seconds - gradient - evaluation) / rounds)
