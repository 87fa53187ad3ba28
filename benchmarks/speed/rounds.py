"""Steps per second of whole networks: resilient recipes, plain averaging, torch's DDP, and networks with silent nodes.

The networks are real processes on this machine with sockets, TLS and files. All take turns, because a machine's speed
drifts, and the median of each counts.

A silent node is either mute or absent. A mute node is connected, receives and trains, but sends nothing. An absent node
never starts: it leaves its share of the machine to the others, which retry its connections in vain.
"""

import json
import os
import statistics
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Any

import typer

from benchmarks.app import AsJson, BenchFailed, DataDir, Quick, Repeats, Steps, app, report, tracked
from benchmarks.support.ddp_baseline import Outcome, Run
from benchmarks.support.networks import run_testnet
from benchmarks.support.non_iid import ALPHA, EXAMPLE, NODES, SEEDS
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.node.runtime.event_loop import PHASES
from p2pnode.testbed.planning.proposal import exchange_after
from p2pnode.testbed.testnet.testnet import NodeView, Testnet, free_ports
from p2pnode.training.tasks import registry
from p2pnode.training.tasks.user_task import defaults_of

PLAIN, DDP = "dsgd", "ddp-gloo"
NOBODY, MUTE, ABSENT = "nobody", "mute", "absent"
CHANNELS_LAST, DEFAULT_LAYOUT = LAYOUTS = "channels last", "default"


@dataclass(frozen=True, slots=True)
class Network:
    """One measured network.

    Args:
        recipe: of the genesis, or `ddp-gloo`.
        n, f: members, and the Byzantine ones that the recipe tolerates.
        vectors: their transport, `tls` or `plain`.
        silent: `nobody`, or the silence of f nodes: `mute`, `absent`.
        local_steps: gradients before each exchange of models.
        wire: number format of vectors.
        layout: of images in memory. Nodes have channels last, which is faster on CPUs; torch runs with both.
    """

    recipe: str
    n: int
    f: int = 0
    vectors: str = "tls"
    silent: str = NOBODY
    local_steps: int = 1
    wire: str = "float32"
    layout: str = CHANNELS_LAST

    def __str__(self) -> str:
        return f"{self.recipe} n={self.n}, {self.vectors}, {self.local_steps} local steps, {self.silent} silent"


NETWORKS = (
    Network(PLAIN, 5),
    Network("trimmed", 5, 1),
    Network("trimmed", 5, 1, "plain"),
    *(Network(DDP, 5, vectors="plain", layout=layout) for layout in LAYOUTS),
)
"""All exchange float32 after every gradient. `benchmarks.speed.busy` compares rarer exchanges."""

SILENT_NETWORKS = tuple(
    Network("trimmed", n, f, silent=how) for n, f in ((5, 1), (9, 2)) for how in (NOBODY, MUTE, ABSENT)
)
QUICK_SILENT_NETWORKS = SILENT_NETWORKS[:3]

DOWN_LOCAL_STEPS, DOWN_REPEATS = 10, 3
DOWN_NETWORKS = tuple(
    Network("consensus", n, 1, silent=how, local_steps=DOWN_LOCAL_STEPS)
    for n, how in ((4, NOBODY), (5, NOBODY), (5, ABSENT))
)

STEPS, SILENCE_STEPS, QUICK_STEPS = 64, 100, 6
REPEATS, QUICK_REPEATS = 5, 1

NON_IID_ACCURACY, NON_IID_LR, NON_IID_STEPS, NON_IID_LOCAL_STEPS = 0.8, 0.03, 100, 5


@dataclass(frozen=True, slots=True)
class Row:
    """One recipe in a network of n.

    Args:
        gradients_per_second: of each node.
        ratio_to_plain: of these to those of plain averaging after each gradient, under TLS.
        ratio_to_ddp: the same for torch's DDP in its default layout.
        ratio_to_ddp_channels_last: and in the nodes' layout.
        phases: seconds per node and gradient of each of the runtime's `PHASES` but the evaluation; empty for DDP.
    """

    recipe: str
    n: int
    vectors: str
    layout: str
    local_steps: int
    task: str
    gradients_per_second: float
    ratio_to_plain: float
    ratio_to_ddp: float
    ratio_to_ddp_channels_last: float
    phases: dict[str, float]


@dataclass(frozen=True, slots=True)
class SilenceRow:
    """One kind of silence of f among n nodes; `ratio` is the time of a step, divided by that with nobody silent."""

    n: int
    f: int
    silent: str
    task: str
    steps_per_second: float
    ratio: float


@dataclass(frozen=True, slots=True)
class AccuracyRow:
    """The seconds until a system was accurate enough, or None if it never was, and the accuracy of its worst node."""

    recipe: str
    seconds: float | None
    accuracy: float | None


@dataclass(frozen=True, slots=True)
class Timing:
    """Seconds of a gradient with its share of the exchanges, and of each phase of a node in it."""

    gradient: float
    phases: dict[str, float]


@app.command("round")
def rounds(
    data_dir: DataDir = None,
    quick: Quick = False,
    steps: Steps = None,
    repeats: Repeats = None,
    as_json: AsJson = False,
) -> None:
    """Time the training of resilient recipes, of plain averaging and of torch's DDP, in networks of real processes."""
    taken = measure(NETWORKS, data_dir, steps or (QUICK_STEPS if quick else STEPS), repeats or _repeats(quick))
    plain = next(timing.gradient for one, timing in taken.items() if one.recipe == PLAIN)
    ddp = {one.layout: timing.gradient for one, timing in taken.items() if one.recipe == DDP}
    rows = [
        Row(
            network.recipe,
            network.n,
            network.vectors,
            network.layout,
            network.local_steps,
            _task(data_dir).name,
            1 / timing.gradient,
            plain / timing.gradient,
            ddp[DEFAULT_LAYOUT] / timing.gradient,
            ddp[CHANNELS_LAST] / timing.gradient,
            timing.phases,
        )
        for network, timing in taken.items()
    ]
    network = "recipe vectors layout"
    report(
        rows,
        as_json,
        "Medians of interleaved runs, phases in seconds per node and gradient",
        f"{network} task gradients_per_second ratio_to_plain ratio_to_ddp ratio_to_ddp_channels_last",
        f"{network} phases",
    )


@app.command()
def silence(
    data_dir: DataDir = None,
    quick: Quick = False,
    steps: Steps = None,
    repeats: Repeats = None,
    as_json: AsJson = False,
) -> None:
    """Time steps of networks with f silent nodes and with none, in real processes."""
    networks = QUICK_SILENT_NETWORKS if quick else SILENT_NETWORKS
    taken = measure(networks, data_dir, steps or (QUICK_STEPS if quick else SILENCE_STEPS), repeats or _repeats(quick))
    rows = []
    for network, timing in taken.items():
        complete = taken[Network(network.recipe, network.n, network.f)].gradient
        task = _task(data_dir).name
        rows.append(
            SilenceRow(network.n, network.f, network.silent, task, 1 / timing.gradient, timing.gradient / complete)
        )
    report(rows, as_json, "Medians of interleaved runs, f of n silent")


@app.command("member-down")
def member_down(
    data_dir: DataDir = None, steps: Steps = None, repeats: Repeats = None, as_json: AsJson = False
) -> None:
    """Time rounds of consensus with one of five members down, beside four members that have as much of the machine."""
    taken = measure(DOWN_NETWORKS, data_dir, (steps or SILENCE_STEPS) * DOWN_LOCAL_STEPS, repeats or DOWN_REPEATS)
    seconds = {network: timing.gradient * DOWN_LOCAL_STEPS for network, timing in taken.items()}
    task, complete = _task(data_dir).name, seconds[DOWN_NETWORKS[0]]
    rows = [SilenceRow(one.n, one.f, one.silent, task, 1 / each, each / complete) for one, each in seconds.items()]
    report(rows, as_json, "Medians of interleaved runs of consensus, from the end of the first round")


@app.command("non-iid")
def non_iid(
    data_dir: Annotated[Path, typer.Option(help="Folder with Fashion-MNIST.")],
    seed: Annotated[int, typer.Option(min=0, help="Of the split and the run.")] = SEEDS[0],
    steps: Steps = None,
    as_json: AsJson = False,
) -> None:
    """Time trimmed and torch's DDP until an accuracy of 0.80, on the same split of examples/non_iid.py.

    DDP has a constant rate, and stops at that accuracy. The nodes cool their rate down, so their whole run counts.
    """
    source, data, steps = f"{EXAMPLE}:task", str(data_dir.resolve()), steps or NON_IID_STEPS
    task = defaults_of(source)
    training = task.schedule(RECIPES["trimmed"], {"steps": steps, "lr": NON_IID_LR, "alpha": ALPHA})
    recipe = {"name": "trimmed", "local_steps": NON_IID_LOCAL_STEPS}
    values = {"seed": seed, "f": 1, "recipe": recipe, "training": {"task": task.name, **training}}
    summary, _ = run_testnet(values, NODES, data, source=source)
    accuracy, pace = summary["accuracy_min"] or 0.0, summary["steps_per_second"]
    seconds = (steps - 1) / pace if pace and accuracy >= NON_IID_ACCURACY else None
    run = Run(source, data, NODES, task.local_batch, steps * NON_IID_LOCAL_STEPS)
    same = {name: training[name] for name in ("lr", "momentum", "alpha")}
    ddp = run_ddp(replace(run, accuracy=NON_IID_ACCURACY, evaluate=True, seed=seed, **same))
    rows = [AccuracyRow("trimmed", seconds, accuracy), AccuracyRow(DDP, ddp.seconds, ddp.accuracy)]
    report(rows, as_json, "Seconds of training, without the start and the evaluations")


def measure(networks: Sequence[Network], data_dir: Path | None, steps: int, repeats: int) -> dict[Network, Timing]:
    """The median timing of each network.

    Raises:
        ConfigError: if a data file is wrong or missing.
        BenchFailed, TestnetFailed: if a run failed.
    """
    timings: dict[Network, list[Timing]] = {network: [] for network in networks}
    for network in tracked([*networks] * repeats):
        timings[network].append((_run_ddp if network.recipe == DDP else _run)(network, data_dir, steps))
    return {
        network: Timing(
            statistics.median(timing.gradient for timing in taken),
            {phase: statistics.median(timing.phases[phase] for timing in taken) for phase in taken[0].phases},
        )
        for network, taken in timings.items()
    }


class HonestTestnet(Testnet):
    """A testnet that never starts its Byzantine nodes."""

    def _start(self, node: NodeView) -> None:
        if node.honest:
            super()._start(node)


def _repeats(quick: bool) -> int:
    return QUICK_REPEATS if quick else REPEATS


def _task(data_dir: Path | None) -> registry.TaskDefaults:
    return registry.find("digits" if data_dir is None else "mnist")


def settings_of(network: Network, data_dir: Path | None, gradients: int) -> dict[str, Any]:
    """The genesis of a run with at least so many gradients, without its members."""
    task = _task(data_dir)
    rarely = exchange_after(network.local_steps, gradients, task.lr_decay_every)
    recipe = {"name": network.recipe, "wire": network.wire, "local_steps": rarely.pop("local_steps")}
    if network.recipe == "consensus":  # it has a codec instead
        del recipe["wire"]
    training = {"task": task.name, **task.schedule(None, rarely)}
    return {"f": network.f, "recipe": recipe, "training": training, "vectors": network.vectors}


def _run(network: Network, data_dir: Path | None, steps: int) -> Timing:
    """Time a run of at least so many gradients and two steps, from the end of the first step."""
    values = settings_of(network, data_dir, max(steps, 2 * network.local_steps))
    gradients = values["training"]["steps"] * network.local_steps
    silent = 0 if network.silent == NOBODY else network.f
    kind = HonestTestnet if network.silent == ABSENT else Testnet
    _, finished = run_testnet(values, network.n, data_dir, kind, byzantine=silent, attacks=("silent",))
    began = max(result["first_step_at"] for result, _ in finished)
    ended = max(result["last_step_at"] for result, _ in finished)
    spent = [step["seconds"] for _, history in finished for step in history["steps"][1:]]
    phases = {
        phase: statistics.mean(step.get(phase, 0.0) for step in spent) / network.local_steps  # some never wait
        for phase in (*PHASES, "waiting", "idle")
        if phase != "evaluation"
    }
    return Timing((ended - began) / (gradients - network.local_steps), phases)


def _run_ddp(network: Network, data_dir: Path | None, steps: int) -> Timing:
    task = _task(data_dir)
    run = Run(task.name, data_dir, network.n, task.local_batch, steps, channels_last=network.layout == CHANNELS_LAST)
    return Timing(run_ddp(run).seconds, {})


def run_ddp(run: Run) -> Outcome:
    """Run `benchmarks.support.ddp_baseline` on loopback.

    Raises:
        BenchFailed: if a rank failed.
    """
    run = replace(run, store=f"127.0.0.1:{free_ports(1)[0]}")
    command = [sys.executable, "-m", "benchmarks.support.ddp_baseline", json.dumps(asdict(run), default=str)]
    quiet = {**os.environ, "TORCH_CPP_LOG_LEVEL": "ERROR"}  # it warns of hosts without a name
    ended = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False, env=quiet)
    if ended.returncode != 0:
        raise BenchFailed(f"torch's DDP failed with exit code {ended.returncode}. Its error output is above.")
    return Outcome(**json.loads(ended.stdout.splitlines()[-1]))  # some releases of Gloo print there too
