"""Runs each attack of ByzFL, by its own code, against `p2pnode.Aggregator` and against ByzFL's plain mean.

Four honest sites train `examples/non_iid.py`. The rule gets their updates through its public interface alone.
"""

import copy
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Annotated

import torch
import typer
from torch import Tensor, nn

import p2pnode
from benchmarks.app import AsJson, app, report, tracked
from benchmarks.headline.workload import SEEDS, Setting, with_flipped_labels
from benchmarks.quality import training
from benchmarks.quality.members import USUAL, Members
from benchmarks.quality.network import LOCAL_STEPS
from benchmarks.quality.results import MEASURED, Result, Results, Run
from benchmarks.quality.workloads import Workload
from benchmarks.support import byzfl_library
from p2pnode.errors import NonFinite
from p2pnode.testbed.experiments.provenance import rule_for

STORED = MEASURED / "byzfl-attacks.jsonl"

GRADIENTS, F = 6000, 1

ABSENT, LABEL_FLIPPING = "absent", "LabelFlipping"

ATTACKS = (
    "SignFlipping",
    "InnerProductManipulation",
    "Optimal_InnerProductManipulation",
    "ALittleIsEnough",
    "Optimal_ALittleIsEnough",
    "Mimic",
    "Gaussian",
    "Inf",
    LABEL_FLIPPING,
)
"""These are all attacks of ByzFL. Each has its default parameters."""

OURS, MEAN = RULES = "Aggregator", "Average"

type Rule = Callable[[Sequence[Tensor], Tensor], Tensor]
"""It returns the next model for the updates and the present model."""


@dataclass(frozen=True, slots=True)
class Row:
    """The test accuracy in percent and the test loss are means of the seeds. They are NaN if a training diverges."""

    attack: str
    aggregator: float
    aggregator_loss: float
    aggregator_worst_seed: float
    plain_mean: float
    plain_mean_loss: float


@app.command()
def byzfl_attacks(
    data_dir: Annotated[Path | None, typer.Option(help="Folder with Fashion-MNIST, to train again.")] = None,
    results: Annotated[
        Path | None, typer.Option(help="Append each finished run to this file, and skip the runs that it has.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Each attack of ByzFL against the rule of consensus, on `examples/non_iid.py`.

    It prints our stored runs. With --data-dir, it installs ByzFL and trains again, which takes half an hour.
    """
    if data_dir is None:
        known = Results(results or STORED, read_only=True)
    else:
        byzfl_library.install()
        torch.set_num_threads(1)
        known, setting = Results(results), Setting(data_dir, gradients=GRADIENTS)
        for rule, attack, seed in tracked([*product(RULES, (ABSENT, *ATTACKS), SEEDS)]):
            if known.get(run := run_of(rule, attack, seed)) is None:
                known.add(run, train(setting.work(seed), rule, attack, seed))
    report(rows(known), as_json, f"Test accuracy in % after {GRADIENTS // LOCAL_STEPS} rounds")


def run_of(rule: str, attack: str, seed: int) -> Run:
    name = rule_for("consensus") if rule == OURS else rule
    return Run(rule, seed, attack, name, GRADIENTS, LOCAL_STEPS)


def rows(known: Results) -> Iterator[Row]:
    """Raises a `ConfigError` if a run is missing."""
    for attack in (ABSENT, *ATTACKS):
        ours, mean = ([known.require(run_of(rule, attack, seed)) for seed in SEEDS] for rule in RULES)
        yield Row(attack, *_means(ours), 100 * min(one.score for one in ours), *_means(mean))


def _means(results: Sequence[Result]) -> tuple[float, float]:
    return 100 * fmean(one.score for one in results), fmean(one.loss or 0.0 for one in results)


def train(work: Workload, rule_name: str, attack: str, seed: int) -> Result:
    """Returns the score of a network whose last site runs an attack of ByzFL, or NaN if the training diverges."""
    rounds, byzfl = work.steps // LOCAL_STEPS, byzfl_library.imported()
    honest = _sites(work, seed)
    # In ByzFL, this attacker sends the mean of what the honest sites would send with flipped labels.
    seen = _sites(with_flipped_labels(work), seed) if attack == LABEL_FLIPPING else honest
    shapes = [one.shape for one in honest.exchanged]
    rule: Rule = (
        p2pnode.Aggregator(F, rounds, local_steps=LOCAL_STEPS, shapes=shapes) if rule_name == OURS else _plain_mean
    )
    model = nn.utils.parameters_to_vector(honest.exchanged).detach().clone()
    try:
        for step in range(rounds):
            updates = _updates(honest, step, model)
            if attack != ABSENT:
                parameters = {"agg": _rehearsal(rule, updates, model), "pre_agg_list": [], "f": F}
                attacker = byzfl.ByzantineClient({"name": attack, "f": F, "parameters": parameters})
                updates += attacker.apply_attack(updates if seen is honest else _updates(seen, step, model))
            model = rule([one.float() for one in updates], model)
    except NonFinite:
        return Result(math.nan, loss=math.nan)
    nn.utils.vector_to_parameters(model, honest.exchanged)
    return Result(round(work.score(honest.module), 6), loss=work.test_loss(honest.module))


def _sites(work: Workload, seed: int) -> Members:
    model = training.initial_model(work, seed)
    sites = {training.Site(work, model, [part], seed): USUAL for part in range(len(work.parts) - F)}
    return Members(sites, None, LOCAL_STEPS, always_attacks=False, reads_sizes=False)


def _updates(sites: Members, step: int, model: Tensor) -> list[Tensor]:
    return [update.change for update in sites.updates(step, sites.honest, model).values()]


def _plain_mean(updates: Sequence[Tensor], model: Tensor) -> Tensor:
    change: Tensor = byzfl_library.imported().Average()(torch.stack([*updates]))
    return model + change


def _rehearsal(rule: Rule, honest: Sequence[Tensor], model: Tensor) -> Callable[[Tensor], Tensor]:
    """Returns the aggregator on which an optimal attack tries its vectors: a copy of the rule with all its memory.

    The attack measures the distance from the honest mean, to which the outer momentum would add its own. So the result
    is that mean, plus the difference that the vectors make to the next model.
    """
    mean, unharmed = torch.stack([*honest]).mean(0), list[Tensor]()

    def aggregate(vectors: Tensor) -> Tensor:
        if not unharmed:
            unharmed.append(copy.deepcopy(rule)([*honest, *[mean] * F], model))
        return mean + copy.deepcopy(rule)([*vectors], model) - unharmed[0]

    return aggregate
