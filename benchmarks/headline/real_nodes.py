"""Trains `long_ordinary` as a task on real nodes. Unlike beside a script, their attacker can choose its samples.

The split is the workload's, but a node draws other initial weights and batches.
"""

from functools import partial
from pathlib import Path

from torch import nn

import p2pnode
from benchmarks.app import BenchFailed
from benchmarks.quality.attacked import BALANCED, Grid
from benchmarks.quality.data import Samples
from benchmarks.quality.long_workloads import long_ordinary
from benchmarks.quality.network import for_scripts
from benchmarks.quality.results import Result
from benchmarks.quality.workloads import perceptron
from p2pnode.testbed.experiments.engine import attempt
from p2pnode.testbed.experiments.grid import TrialSettings
from p2pnode.testbed.experiments.testnet_engine import on_testnet


def _train(folder: Path) -> Samples:
    return long_ordinary(folder, 0).train


def _test(folder: Path) -> Samples:
    return long_ordinary(folder, 0).test


task = p2pnode.task(partial(perceptron, 49, 32), _train, nn.functional.cross_entropy, test=_test, name="ordinary")


def on_real_nodes(grid: Grid, network: str, attack: str, data: Path, seed: int) -> Result:
    """Returns the honest sites' scores of their last models. They wait long, so the machine's load does not matter.

    Raises:
        BenchFailed: The testnet has failed.
    """
    work = grid.work(data, seed)
    settings = {
        "task": f"{__file__}:task",
        "data_dir": str(data),
        "recipe": grid.recipe,
        "nodes": grid.n,
        "byzantine": grid.f,
        "attack": attack,
        "alpha": 0.5,
        "seed": seed,
        "balance": network == BALANCED,
        "steps": grid.rounds,
        "local_batch": work.batch,
        "lr": work.lr,
        "lr_cooldown": 0,
        "options": {"local_steps": grid.local_steps, "codec": "float32", "patience": 60},
    }
    with for_scripts():
        finished = attempt(0, TrialSettings.model_validate(settings).trial(), on_testnet, lambda _progress: None)
    if (outcome := finished.outcome) is None:
        raise BenchFailed(f"{grid.recipe} under {attack}, with the seed {seed}: {finished.error}")
    return Result(outcome.mean, reached=outcome.reached, loss=outcome.loss, attack=attack)
