"""Five real nodes train a residual network on unlike parts of CIFAR-10, with and without the worst steady attack."""

import json
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import torch
import typer

from benchmarks.app import AsJson, app, report, run_p2pnode, tracked
from benchmarks.attacks.packed import unpacked
from benchmarks.headline.workload import ABSENT, RECIPE, SEEDS, F, Setting
from benchmarks.quality.network import LOCAL_STEPS, for_scripts, require_complete
from benchmarks.quality.results import MEASURED, Result, Results, Run
from benchmarks.quality.workloads import SITES
from p2pnode.config.site.home import Home
from p2pnode.testbed.attacks.aiming.worst import SEARCH_SEED
from p2pnode.testbed.experiments.grid import NO_ATTACK
from p2pnode.testbed.experiments.provenance import rule_for
from p2pnode.testbed.simulation.outcome import share_reached

STORED = MEASURED / "cifar.jsonl"

ROUNDS, ALPHA, SEED = 500, 0.5, SEEDS[0]

SCORE_EVERY = 25
"""A point of a curve has 500 test images, and its last one all 10,000."""

SMALL, LARGE = "LeNet", "ResNet-32"
"""The small model is that of the task `cifar10`. Its sites run in one process, on the search's seed."""

ATTACKS = "sink", "huge", "climb"
"""These steady attacks harm the small model most. The large one meets the first."""

COOLDOWN = 0.5
"""The large model trains again with a learning rate that falls to zero in this last share of the run."""

COOLED = f"{LARGE} with a cooldown"

TASK = f"{Path(__file__).with_name('resnet.py')}:task"


@dataclass(frozen=True, slots=True)
class Row:
    """The final test accuracy is in percent. The attack `reached` this percentage of the rounds."""

    model: str
    rule: str
    attack: str
    accuracy: float
    loss: float | None
    reached: float | None
    minutes: float | None


@app.command()
def cifar(
    data_dir: Annotated[Path | None, typer.Option(help="Folder with CIFAR-10, to train again.")] = None,
    results: Annotated[
        Path, typer.Option(help="With --data-dir, append each finished run to this file, and skip those that it has.")
    ] = Path("cifar.jsonl"),
    as_json: AsJson = False,
) -> None:
    """Five real nodes of consensus on CIFAR-10: all honest, and under a steady attack.

    It prints our stored runs, which are of the small network. With --data-dir, it trains again, which takes two
    cores about three hours.
    Both runs are repeated with a cooldown of the learning rate.
    The small network of the task cifar10 meets three attacks.
    """
    known = Results(STORED, read_only=True) if data_dir is None else Results(results)
    if data_dir is not None:
        torch.set_num_threads(1)
        with unpacked(data_dir) as folder:
            for attack in tracked((ABSENT, *ATTACKS)):
                if known.get(run := _small().run(attack, SEARCH_SEED)) is None:
                    known.add(run, _small(folder).train(attack, SEARCH_SEED))
            for run in tracked(runs()):
                if known.get(run) is None:
                    known.add(run, on_real_nodes(run, folder))
    report(rows(known), as_json, f"CIFAR-10 after {ROUNDS} rounds")


def _small(folder: Path | None = None) -> Setting:
    return Setting(folder, "cifar10", ROUNDS * LOCAL_STEPS, ALPHA)


def runs() -> list[Run]:
    """Returns the runs of real nodes."""
    chosen = product((LARGE, COOLED), (NO_ATTACK, ATTACKS[0]))
    return [Run(model, SEED, attack, rule_for(RECIPE), ROUNDS * LOCAL_STEPS, LOCAL_STEPS) for model, attack in chosen]


def rows(known: Results) -> Iterator[Row]:
    def row(model: str, run: Run) -> Row:
        one = known.require(run)
        reached = None if one.reached is None else 100 * one.reached
        minutes = None if one.seconds is None else one.seconds / 60
        return Row(model, str(run.rule), run.column, 100 * one.score, one.loss, reached, minutes)

    for attack in (ABSENT, *ATTACKS):
        yield row(SMALL, _small().run(attack, SEARCH_SEED))
    yield from (row(run.workload, run) for run in runs() if known.get(run))


def on_real_nodes(run: Run, data_dir: Path, task: str = TASK) -> Result:
    """Returns the last model's score, and the first node's curve. No rollback hides what the rule has let through.

    Raises:
        BenchFailed: A node has failed, or a round lacks an update.
    """
    attack = "--byzantine 0" if run.column == NO_ATTACK else f"--attack {run.column}"
    rounds = (run.steps or 0) // LOCAL_STEPS
    options = f"--recipe {RECIPE} --rule {run.rule} --nodes {SITES} --f {F} {attack} --alpha {ALPHA} --seed {run.seed}"
    options += f" --steps {rounds} --patience 60 --score-every {SCORE_EVERY} --evaluations 1 --no-rollback --json"
    options += " --no-balance"
    if run.workload == COOLED:
        options += f" --lr-cooldown {COOLDOWN}"
    began = time.monotonic()
    with TemporaryDirectory(prefix="p2pnode-") as out, for_scripts():
        words = "testnet", "--task", task, "--data-dir", data_dir, "--out", out, *options.split()
        summary = json.loads(run_p2pnode(*words))
        first = summary["honest"][0]
        require_complete(first, home := Home(Path(out, first["name"])), SITES * rounds)
        scores = json.loads(home.result.read_bytes())["scores"]["rounds"]
    curve = [(one["round"] * LOCAL_STEPS, one["own"]["metrics"]["accuracy"]) for one in scores if one["own"]]
    return Result(
        first["accuracy"],
        seconds=round(time.monotonic() - began),
        reached=share_reached((one["aggregated"], one["exchanges"]) for one in summary["attackers"]),
        curve=[*curve, (rounds * LOCAL_STEPS, first["accuracy"])],
        loss=first["loss"],
    )
