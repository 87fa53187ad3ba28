"""Runs the server of `p2pnode experiment` beside ByzFL's clients and server, with equal settings.

Both train the MLP 784-100-10 on MNIST from the same initial weights, and each honest worker gets the same batches on
both sides. Each side has its own process with one thread, and the two take turns. ByzFL reads normalised tensors, which
spares it the image transforms of its own benchmark.

Both average the momentum as m ← βm + (1−β)g. ByzFL's learning rate is the step along m. Ours has torch's meaning, and
is 1−β times that. ByzFL's ALIE adds sample deviations, while ours subtracts population deviations.
"""

import math
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from itertools import product
from multiprocessing import get_context
from pathlib import Path
from typing import Annotated, cast

import torch
import typer
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.app import AsJson, Quick, Steps, app, report, tracked
from benchmarks.support.byzfl_library import VERSION, imported, install, new_client, new_server, next_momenta
from benchmarks.support.memory import forget_peak, peak
from p2pnode.testbed.experiments.grid import TrialSettings
from p2pnode.testbed.simulation.trial import Trial, perform
from p2pnode.training.datasets.partition import batch
from p2pnode.training.tasks.task import build

TASK, WORKERS, BYZANTINE, BATCH = "mnist-mlp", 17, 3, 25
HONEST = WORKERS - BYZANTINE
MOMENTUM, STEP_SIZE, ALIE = 0.9, 0.5, 1.5

MODEL = "fc_mnist"
"""ByzFL's name of the task's model."""

RULES = {"trimmed-mean": "TrMean", "median": "Median", "mean-around-median": "Meamed"}
"""Our name of each rule, and ByzFL's."""

ATTACKS = {
    "alie": (f"alie={-ALIE * math.sqrt(HONEST / (HONEST - 1))}", "ALittleIsEnough"),
    "sign-flip": ("sign-flip", "SignFlipping"),
}
"""Our spelling of each attack, and ByzFL's."""

STEPS, QUICK_STEPS, WARM_STEPS = 50, 10, 2
SEEDS, QUICK_SEEDS = 5, 2


@dataclass(frozen=True, slots=True)
class Run:
    """The settings of one training, for both sides."""

    rule: str
    attack: str
    seed: int
    steps: int
    data_dir: Path


@dataclass(frozen=True, slots=True)
class Measured:
    """The result of one training on one side.

    Args:
        cpu_s: of a step, from the end of the first one to the end of the last one.
        peak_mb: the most memory that the process held before the evaluation, with its libraries and the data.
    """

    accuracy: float
    cpu_s: float
    peak_mb: float


@dataclass(frozen=True, slots=True)
class Row:
    """One rule under one attack, over all seeds.

    Args:
        cpu_s, byzfl_cpu_s: the median CPU seconds of a step.
        ratio: ByzFL's seconds divided by ours.
        accuracy, spread: the mean of the final accuracies, and their standard deviation.
        largest_gap: between the two accuracies of one seed.
        agree: whether the means differ by no more than the smaller spread.
    """

    rule: str
    attack: str
    cpu_s: float
    byzfl_cpu_s: float
    ratio: float
    peak_mb: float
    byzfl_peak_mb: float
    accuracy: float
    spread: float
    byzfl_accuracy: float
    byzfl_spread: float
    largest_gap: float
    agree: bool


type Side = Callable[[Run, Callable[[], None]], float]
"""A side trains, calls the function after each step, and returns the final accuracy."""


@app.command("byzfl")
def beside_byzfl(
    data_dir: Annotated[Path, typer.Option(help="Folder with MNIST.")],
    steps: Steps = None,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """CPU time, memory and accuracy of experiments with a server, compared with ByzFL's. Needs Linux."""
    steps, seeds = steps or (QUICK_STEPS if quick else STEPS), QUICK_SEEDS if quick else SEEDS
    install()
    report(
        _measure(data_dir.resolve(), steps, seeds),
        as_json,
        f"Beside ByzFL {VERSION}: {WORKERS} workers, {BYZANTINE} of them Byzantine, {steps} steps, {seeds} seeds",
        "rule attack cpu_s byzfl_cpu_s ratio peak_mb byzfl_peak_mb",
        "rule attack accuracy spread byzfl_accuracy byzfl_spread largest_gap agree",
    )


def _measure(data_dir: Path, steps: int, seeds: int) -> Iterator[Row]:
    context = get_context("spawn")
    with ProcessPoolExecutor(1, context) as first, ProcessPoolExecutor(1, context) as second:

        def on_both_sides(run: Run) -> tuple[Measured, Measured]:
            return first.submit(measured, ours, run).result(), second.submit(measured, theirs, run).result()

        for rule, attack in tracked(list(product(RULES, ATTACKS)), " under ".join):
            runs = [Run(rule, attack, seed, steps, data_dir) for seed in range(1, seeds + 1)]
            on_both_sides(replace(runs[0], steps=WARM_STEPS))  # It loads the data, the libraries and compiled rules.
            yield compared(rule, attack, [on_both_sides(run) for run in runs])


def compared(rule: str, attack: str, pairs: Sequence[tuple[Measured, Measured]]) -> Row:
    """Returns the row of at least two seeds. Each pair has our result, and then ByzFL's."""
    sides = list(zip(*pairs, strict=True))
    cpu_s, byzfl_cpu_s = (statistics.median(one.cpu_s for one in side) for side in sides)
    peak_mb, byzfl_peak_mb = (max(one.peak_mb for one in side) for side in sides)
    accuracy, byzfl_accuracy = (statistics.mean(one.accuracy for one in side) for side in sides)
    spread, byzfl_spread = (statistics.stdev(one.accuracy for one in side) for side in sides)
    return Row(
        rule,
        attack,
        cpu_s,
        byzfl_cpu_s,
        byzfl_cpu_s / cpu_s,
        peak_mb,
        byzfl_peak_mb,
        accuracy,
        spread,
        byzfl_accuracy,
        byzfl_spread,
        max(abs(one.accuracy - other.accuracy) for one, other in pairs),
        abs(accuracy - byzfl_accuracy) <= min(spread, byzfl_spread),
    )


def measured(side: Side, run: Run) -> Measured:
    """Trains on one side in this process, which keeps a single thread afterwards."""
    torch.set_num_threads(1)
    forget_peak()
    marks: list[tuple[float, int]] = []
    accuracy = side(run, lambda: marks.append((time.process_time(), peak())))
    (began, _), (ended, most) = marks[0], marks[-1]
    return Measured(accuracy, (ended - began) / (len(marks) - 1), most / 1e6)


def trial_of(run: Run) -> Trial:
    """Returns our trial. The recipe `resam` makes the workers send their momenta, and the trial has no curve."""
    settings = {
        "task": TASK,
        "data_dir": str(run.data_dir),
        "server": True,
        "recipe": "resam",
        "nodes": WORKERS,
        "byzantine": BYZANTINE,
        "rule": run.rule,
        "attack": ATTACKS[run.attack][0],
        "seed": run.seed,
        "steps": run.steps,
        "local_batch": BATCH,
        "momentum": MOMENTUM,
        "lr": STEP_SIZE * (1 - MOMENTUM),
    }
    return replace(TrialSettings.model_validate(settings).trial(), evaluate_every=0)


def ours(run: Run, stepped: Callable[[], None]) -> float:
    """This is the `Side` of `p2pnode experiment`."""
    return perform(trial_of(run), lambda _steps, _of: stepped()).mean


def theirs(run: Run, stepped: Callable[[], None]) -> float:
    """This is the `Side` of ByzFL. Its step is the one that ByzFL's own benchmark takes for DSGD."""
    byzfl, task = imported(), build(TASK, run.data_dir)
    everything = cast("torch.Tensor", slice(None))  # A slice copies nothing, so both sides hold the data once.
    train, test = (TensorDataset(*samples.take(everything)) for samples in (task.train, task.test))
    clients = []
    for worker in range(HONEST):
        part = task.part(worker, WORKERS, run.seed, None)
        batches = [part[batch(len(part), BATCH, run.seed, worker, step)].tolist() for step in range(run.steps)]
        clients.append(new_client(MODEL, "NLLLoss", MOMENTUM, DataLoader(train, batch_sampler=batches)))
    server = new_server(MODEL, RULES[run.rule], BYZANTINE, STEP_SIZE, DataLoader(test, 1000))
    server.set_parameters(parameters_to_vector(task.model(run.seed).parameters()).detach())
    attackers = byzfl.ByzantineClient({"name": ATTACKS[run.attack][1], "f": BYZANTINE, "parameters": {"tau": ALIE}})
    for _ in range(run.steps):
        honest = next_momenta(server, clients)
        server.update_model_with_gradients(honest + attackers.apply_attack(honest))
        stepped()
    return float(server.compute_test_accuracy())
