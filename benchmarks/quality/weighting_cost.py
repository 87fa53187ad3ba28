"""What gradient weighting adds to a round of a transformer under `attach`: bytes, CPU time and memory.

The sites are real processes on loopback, with one thread for tensors each. Weighting acts neither in the first nor in
the last round, so bytes and times are means over the other rounds.
"""

import json
import sys
from dataclasses import astuple, dataclass
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from benchmarks.app import AsJson, Quick, app, report, tracked
from benchmarks.overhead.large_model import MB, Millions, Usage
from benchmarks.quality.measured_transformer import METER
from benchmarks.quality.network import LOCAL_STEPS, UNWEIGHTED, complete_testnet

NETWORKS = {"unweighted": UNWEIGHTED, "weighted": ""}

QUICK_PARAMETERS, QUICK_ROUNDS = 30_000, 3


@dataclass(frozen=True, slots=True)
class Row:
    """The mean of the sites in one round, or how many percent weighting adds to it.

    Args:
        model_mb: One copy of the model has this size.
        sent_mb: A site sends this much to all its peers together.
        cpu_s: All threads of the process take this CPU time.
        node_cpu_s: This is `cpu_s` without the forward passes, the backward passes and the optimizer's own work.
        peak_mb: This is the peak memory of the process, including its start and its end.
        round_peak_mb: This is the peak memory in the measured rounds.
    """

    network: str
    model_mb: float | None
    sent_mb: float
    cpu_s: float
    node_cpu_s: float
    peak_mb: float
    round_peak_mb: float


@app.command()
def weighting_cost(
    millions: Millions = 20,
    sites: Annotated[int, typer.Option(min=3, help="Sites that train; f is the largest that they allow.")] = 3,
    rounds: Annotated[int, typer.Option(min=3, help="Rounds; the first and the last are not measured.")] = 6,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """Bytes, CPU time and memory of a site with and without gradient weighting, under AdamW. Needs Linux."""
    parameters, rounds = (QUICK_PARAMETERS, QUICK_ROUNDS) if quick else (round(millions * 1e6), rounds)
    unweighted, weighted = (measure(name, parameters, sites, rounds) for name in tracked(list(NETWORKS)))
    added = (100 * (b / a - 1) for a, b in zip(astuple(unweighted)[2:], astuple(weighted)[2:], strict=True))
    title = f"One of {sites} sites in a round of {LOCAL_STEPS} steps"
    report([unweighted, weighted, Row("percent more", None, *added)], as_json, title)


def measure(network: str, parameters: int, sites: int, rounds: int) -> Row:
    script = [sys.executable, "-m", "benchmarks.quality.measured_transformer", str(parameters), str(rounds)]
    with TemporaryDirectory() as folder:
        files = [home.path / METER for home in complete_testnet(Path(folder), sites, rounds, NETWORKS[network], script)]
        usage, meters = Usage.of(*files), [json.loads(file.read_bytes()) for file in files]
    count, sent, own_s, middle_peak = (
        fmean(meter[key] for meter in meters) for key in ("parameters", "sent", "own_s", "middle_peak")
    )
    return Row(network, 4 * count / MB, sent / MB, usage.cpu_s, usage.cpu_s - own_s, usage.peak / MB, middle_peak / MB)
