"""The peak size of a home under `consensus`, beside its bound and the forecast of `p2pnode plan`."""

import json
import sys
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from benchmarks.app import AsJson, BenchFailed, Quick, app, report
from benchmarks.overhead.large_model import forecast
from benchmarks.overhead.loops import testnet
from benchmarks.support.home_size import home_sizes
from p2pnode.cli.options import one_of
from p2pnode.config.consensus import CODECS, DEFAULT_CODEC
from p2pnode.config.round_settings import Consensus
from p2pnode.config.site.home import Home
from p2pnode.protocols.rounds.transfers.retention import HOME_MODELS

_MIB = 2**20


@dataclass(frozen=True)
class Row:
    """Sizes are in MiB. `writing_share` is the part of the member's time in which a round waited for its disk."""

    codec: str
    trainable: float
    peak: float
    times_trainable: float
    bound: float
    planned_peak: float
    end: float
    planned_end: float
    writing_share: float


@app.command()
def disk(
    codec: Annotated[str, typer.Option(help=f"One of {', '.join(CODECS)}.")] = DEFAULT_CODEC,
    nodes: Annotated[int, typer.Option(min=1, help="Members.")] = 5,
    rounds: Annotated[int, typer.Option(min=1, help="Rounds of the network.")] = 100,
    fit: Annotated[bool, typer.Option("--fit", help="Train by p2pnode.fit, whose checkpoints hold AdamW.")] = False,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """The peak size of a home, for a model of 6 million parameters with one local step and an outer momentum."""
    model, nodes, rounds = ("mlp", 1, 3) if quick else ("wide", nodes, rounds)
    options = (
        f"--nodes {nodes} --byzantine 0 --f {(nodes - 1) // 3} --steps {rounds} --local-steps 1 "
        f"--codec {one_of('codec', codec, CODECS)} --outer-momentum {Consensus().outer_momentum}"
    )
    with TemporaryDirectory() as temporary:
        home = Home(Path(temporary, "net", "node0"))
        arguments = (temporary, model, 1, rounds, "fit" if fit else "attach")
        with home_sizes(home) as sizes:
            summary = testnet(
                home.path.parent,
                options,
                [sys.executable, "-m", "benchmarks.support.measured_loop", *map(str, arguments)],
            )
        if summary["failures"]:
            raise BenchFailed(summary["failures"][0])
        result = json.loads(home.result.read_bytes())
        parameters, planned = forecast(home, rounds, fit=fit)
    trainable, peak = 4 * parameters / _MIB, max(sizes) / _MIB
    row = Row(
        codec,
        trainable,
        peak,
        peak / trainable,
        HOME_MODELS * trainable + 50,
        planned.disk_peak_bytes / _MIB,
        sizes[-1] / _MIB,
        planned.disk_bytes / _MIB,
        result["phases"]["journal"] / result["seconds"],
    )
    report([row], as_json, f"{nodes} members, {rounds} rounds; MiB")
