"""What a node adds to the loop of a large model in each round: CPU time, memory beside its forecast, and bytes.

The sites are real processes on loopback, with one thread for tensors each. All figures are beyond those of the same
loop without a node. Times are means over the rounds but the first and the last, which include the start and the end.
"""

import json
import os
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, NamedTuple, Self

import typer

from benchmarks.app import AsJson, BenchFailed, Quick, app, report
from p2pnode.cli.options import one_of
from p2pnode.config.consensus import CODECS, DEFAULT_CODEC
from p2pnode.config.genesis import Genesis
from p2pnode.config.round_settings import Consensus
from p2pnode.config.site.home import Home
from p2pnode.config.site.threads import THREADS
from p2pnode.loop import environment
from p2pnode.testbed.planning.footprint import Footprint, footprint
from p2pnode.testbed.testnet.provider import free_ports

DTYPES = ("float32", "bfloat16")
CODEC = DEFAULT_CODEC

LIMIT_S = 3600.0
"""Seconds after which the processes of one measurement count as stuck."""

MB = 1e6

_ROOT = Path(__file__).absolute().parents[2]

Millions = Annotated[float, typer.Option(min=0.001, help="Parameters of the model, in millions.")]
Sites = Annotated[int, typer.Option(min=2, help="Sites that train.")]
Rounds = Annotated[int, typer.Option(min=3, help="Rounds of one step; the first and the last are not timed.")]


class Setup(NamedTuple):
    parameters: int
    sites: int
    rounds: int
    dtype: str = "float32"

    def __str__(self) -> str:
        return f"{self.parameters / 1e6:g} million parameters in {self.dtype}, {self.sites} sites, {self.rounds} rounds"


QUICK = Setup(10_000, 2, 3)


class Usage(NamedTuple):
    """The seconds of a round, and the peak memory in bytes."""

    clock_s: float
    cpu_s: float
    user_s: float
    peak: float

    @classmethod
    def of(cls, *files: Path) -> Self:
        """The mean of these processes' meters."""
        each = []
        for meter in (json.loads(file.read_bytes()) for file in files):
            _, first, *later = meter["marks"]
            each.append([*((b - a) / len(later) for a, b in zip(first, later[-1], strict=True)), meter["peak"]])
        return cls(*map(statistics.fmean, zip(*each, strict=True)))

    def beyond(self, plain: Usage) -> Usage:
        """Without the CPU time and the memory of a plain loop. The clock stays that of the whole round."""
        return Usage(self.clock_s, self.cpu_s - plain.cpu_s, self.user_s - plain.user_s, self.peak - plain.peak)


class Measured(NamedTuple):
    """One site of a network. `sent` is in bytes a round, and `planned` the bytes that `p2pnode plan` forecasts."""

    usage: Usage
    sent: float
    parameters: int
    planned: int


@dataclass(frozen=True)
class Row:
    """One site in one round. A model is 4 bytes for each parameter, whatever the dtype."""

    parameters: int
    cpu_s: float
    user_s: float
    round_s: float
    sent_mb: float
    plain_peak_mb: float
    added_mb: float
    added_models: float
    planned_models: float


@app.command()
def large_model(
    millions: Millions = 20,
    sites: Sites = 4,
    rounds: Rounds = 5,
    dtype: Annotated[str, typer.Option(help=f"Of the parameters: {' or '.join(DTYPES)}.")] = "float32",
    codec: Annotated[str, typer.Option(help=f"Of the updates: {', '.join(CODECS)}.")] = CODEC,
    lean_peers: Annotated[
        bool, typer.Option("--lean-peers", help="Measure one site; the others keep no gradients, to fit the machine.")
    ] = False,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """CPU time, memory and bytes that a node adds to the loop of a large model, beside the forecast. Needs Linux."""
    setup = QUICK if quick else Setup(round(millions * 1e6), sites, rounds)
    setup, codec = setup._replace(dtype=one_of("dtype", dtype, DTYPES)), one_of("codec", codec, CODECS)
    plain = plain_loop(setup)
    usage, sent, parameters, planned = network(setup, codec, lean_peers=lean_peers)
    added, model = usage.beyond(plain), 4 * parameters
    sizes = sent / MB, plain.peak / MB, added.peak / MB, added.peak / model, planned / model
    report([Row(parameters, added.cpu_s, added.user_s, added.clock_s, *sizes)], as_json, f"{setup}; {codec}")


def plain_loop(setup: Setup) -> Usage:
    """The loop alone."""
    with processes() as group:
        group.start("loop", _script(file := group.folder / "loop.json", setup, "plain"))
        group.wait()
        return Usage.of(file)


def network(setup: Setup, codec: str, *, lean_peers: bool = False) -> Measured:
    """Run a network with the default settings.

    Raises:
        BenchFailed: if a site fails, or an update does not count. Such a round would be too cheap.
    """
    with processes() as group:
        names = [f"site{index}" for index in range(setup.sites)]
        homes, files = [Home(group.folder / "net" / name) for name in names], [group.folder / name for name in names]
        # One step a round would switch the outer momentum off, and with it a vector and a pass.
        options = f"--f {(setup.sites - 1) // 3} --steps {setup.rounds} --local-steps 1 --codec {codec}"
        options += f" --outer-momentum {Consensus().outer_momentum}"
        addresses = (f"--address={a}=127.0.0.1:{b}" for a, b in zip(names, free_ports(setup.sites), strict=True))
        init = [sys.executable, "-m", "p2pnode", "init", "net", *options.split(), *addresses]
        group.start("init", [*init, "--", *_script(files[0], setup, "attached")])
        group.wait()
        measured = files[:1] if lean_peers else files
        for home, file in zip(homes, files, strict=True):
            settings = re.sub(r"(?m)^admin = .*\n", "", home.config.read_text(encoding="utf-8"))  # takes a free port
            home.config.write_text(settings, encoding="utf-8")
            script = _script(file, setup, "attached" if file in measured else "lean")
            group.start(file.name, script, {environment.HOME: str(home.path)})
        group.wait()
        results = [json.loads(home.result.read_bytes()) for home in homes]
        if results[0]["aggregated"] != dict.fromkeys(names, setup.rounds):
            raise BenchFailed(f"not all updates counted: {results[0]['aggregated']}. Remedy: use an idle machine")
        parameters, planned = forecast(homes[0], setup.rounds)
        sent = statistics.fmean(result["bytes_sent"] for result in results) / setup.rounds
        return Measured(Usage.of(*measured), sent, parameters, planned.memory_bytes)


def forecast(home: Home, rounds: int, *, fit: bool = False) -> tuple[int, Footprint]:
    """Returns the number of a home's parameters, and what `p2pnode plan` expects. With `fit`, the node saves AdamW."""
    genesis = Genesis.load(home.genesis)
    assert genesis.training.model is not None
    parameters, nodes = genesis.training.model.parameters, len(genesis.members)
    moments = 2 * 4 * parameters if fit else None
    return parameters, footprint(genesis.resolved_recipe, nodes, rounds, parameters, home.start.stat().st_size, moments)


def _script(file: Path, setup: Setup, role: str) -> list[str]:
    arguments = (file, setup.parameters, setup.dtype, setup.rounds, role)
    return [sys.executable, "-m", "benchmarks.support.measured_site", *map(str, arguments)]


class Processes:
    """Processes that work in one folder, where each has a log. `stack` kills them."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self._stack = stack
        self._started: dict[str, subprocess.Popen[bytes]] = {}
        self._deadline = time.monotonic() + LIMIT_S

    def start(self, name: str, command: Sequence[str], variables: Mapping[str, str] | None = None) -> None:
        path = os.pathsep.join(filter(None, (str(_ROOT), os.environ.get("PYTHONPATH"))))
        own = os.environ | {THREADS: "1", "PYTHONPATH": path}
        own.pop(environment.HOME, None)
        with (self.folder / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                command, env={**own, **(variables or {})}, cwd=self.folder, stdout=log, stderr=log
            )
        self._started[name] = self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def poll(self) -> bool:
        """Whether any still runs.

        Raises:
            BenchFailed: with the end of its log if one has failed, and after `LIMIT_S`.
        """
        codes = {name: process.poll() for name, process in self._started.items()}
        for name, code in codes.items():
            if code or (code is None and time.monotonic() > self._deadline):
                said = (self.folder / f"{name}.log").read_text(encoding="utf-8", errors="replace").splitlines()[-15:]
                what = f"ended with code {code}" if code else f"still runs after {LIMIT_S:g} s"
                raise BenchFailed("\n".join([f"{name} {what}:", *said]))
        return None in codes.values()

    def wait(self) -> None:
        while self.poll():
            time.sleep(0.1)


@contextmanager
def processes() -> Iterator[Processes]:
    with TemporaryDirectory() as folder, ExitStack() as stack:
        yield Processes(Path(folder), stack)
