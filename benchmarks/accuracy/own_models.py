"""How good the model is that a site is advised to take, on data of that site which have not chosen it."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Annotated

import torch
import typer
from torch import Tensor, nn

from benchmarks.app import AsJson, app, report, tracked
from benchmarks.quality import training
from benchmarks.quality.data import LAYOUT
from benchmarks.quality.lockstep import attacked_model
from benchmarks.quality.network import LOCAL_STEPS
from benchmarks.quality.workloads import SITES, WORKLOADS, Workload
from p2pnode.cli.options import names, one_of
from p2pnode.outputs.comparison import ModelKind
from p2pnode.sitedata.evaluation.baseline import TailMean, steps_at_home
from p2pnode.sitedata.evaluation.choice import Candidate, choose
from p2pnode.sitedata.evaluation.preference import Tested

SEEDS = 24, 25, 26
"""The short training was chosen on the seeds 1 to 3."""

ATTACKS = (
    "aimed=last=0.56+earlier=-0.76+site=-0.59+trained=1+goal=negate+optimizer=adam+rows=all+reach=100+grow=-0.16"
    "+way=0.14",
    "aimed=trained=1+rows=opponent+rate=0.1+reach=100+flat=0.1+kill=-0.22+rival=-0.48+opponent=1+level=1",
    "aimed=trained=1+goal=negate+rows=all+rate=10+reach=4+steady=0.8",
)
"""The searches of `quality-under-attack` found these to be the worst on `long_ordinary` and `long_cnn`."""

_HELD_OUT, _FRESH, _ROWS_MAX = 0.15, 0.25, 2000
"""A site sets these shares of its rows aside, to choose a model and to judge that choice. Each has a limit."""


@dataclass(frozen=True, slots=True)
class Row:
    """The honest sites of all seeds, on their fresh rows. A gain over training alone is in points of accuracy, or in
    percent of the loss.

    Args:
        network: `attacked` has the worst of the `ATTACKS` for each seed.
        joint, advised: These are the mean gains of the joint model, and of the one that the site is advised to take.
        joint_behind, behind: At so many of the `sites`, these models lose more than one point.
        taken: So many sites take the joint model, the tuned one, and the one that they have trained alone.
    """

    workload: str
    network: str
    sites: int
    joint: float
    advised: float
    joint_behind: int
    behind: int
    taken: str


@app.command()
def own_models(
    data_dir: Annotated[Path, typer.Option(help=f"Folder that holds {LAYOUT}.")],
    workloads: Annotated[str, typer.Option(help="A list of workloads.")] = ",".join((*WORKLOADS, "long_ordinary")),
    seed: Annotated[list[int] | None, typer.Option(min=0, help="Default: 24, 25 and 26.")] = None,
    as_json: AsJson = False,
) -> None:
    """What a site gains over training alone, if it takes the model that `--compare` advises for its script."""
    chosen = [one_of("workloads", name, training.BUILT_IN) for name in names(workloads)]
    torch.set_num_threads(1)

    def rows() -> Iterator[Row]:
        for name in tracked(chosen):
            sites = [one for each in seed or SEEDS for one in outcomes(training.prepare(name, data_dir, each)[0], each)]
            for network in ("calm", "attacked"):
                joint, advised, taken = zip(*(one[1:] for one in sites if one[0] == network), strict=True)
                behind = (sum(gain < -1 for gain in gains) for gains in (joint, advised))
                counts = "/".join(str(taken.count(kind)) for kind in ("joint", "tuned", "alone"))
                yield Row(name, network, len(taken), fmean(joint), fmean(advised), next(behind), next(behind), counts)

    report(rows(), as_json, "Gains over training alone")


def outcomes(whole: Workload, seed: int) -> Iterator[tuple[str, float, float, ModelKind]]:
    """Yields for each network and honest site the gains of the joint and the advised model, and the advice."""
    parts, held_out, fresh = zip(*(_divided(rows, seed) for rows in whole.parts), strict=True)
    work = replace(whole, parts=list(parts))

    def network(*attacks: str) -> nn.Module:
        return attacked_model(work, seed, 1, attacks, weighs=True, own={}, recipe="consensus", local_steps=LOCAL_STEPS)

    def score(model: nn.Module, rows: Tensor) -> float:
        return replace(work, test=(work.train[0][rows], work.train[1][rows])).score(model)

    worst = (max if work.loss else min)(map(network, ATTACKS), key=work.score)
    alone = [_alone(work, site, seed) for site in range(SITES - 1)]
    for (name, joint), site in product((("calm", network()), ("attacked", worst)), range(SITES - 1)):
        tuned = _tuned(work, joint, site, seed)
        models: dict[ModelKind, nn.Module] = {"joint": joint, "tuned": tuned, "alone": alone[site]}
        measure, rows = "loss" if work.loss else "accuracy", held_out[site]
        take = choose({kind: Candidate(Tested(measure, score(one, rows), len(rows))) for kind, one in models.items()})
        base, *scores = (score(models[kind], fresh[site]) for kind in ("alone", "joint", take["take"]))
        of_joint, of_advised = (100 * (1 - one / base if work.loss else one - base) for one in scores)
        yield name, of_joint, of_advised, take["take"]


def _alone(work: Workload, site: int, seed: int) -> nn.Module:
    (script := training.Site(work, training.initial_model(work, seed), [site], seed)).train(work.steps)
    return script.model


def _tuned(work: Workload, joint: nn.Module, site: int, seed: int) -> nn.Module:
    script, steps = training.Site(work, joint, [site], seed), steps_at_home(work.steps, compares=True)
    tail = TailMean(steps)
    while script.done < steps:
        script.train(min(LOCAL_STEPS, steps - script.done))
        tail.add(script.done, script.vector)
    assert tail.mean is not None
    script.vector.copy_(tail.mean)
    return script.model


def _divided(rows: Tensor, seed: int) -> tuple[Tensor, Tensor, Tensor]:
    """Returns a site's rows for training, its held-out ones, and its fresh ones."""
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(seed))]
    held_out, fresh = (min(_ROWS_MAX, math.ceil(share * len(rows))) for share in (_HELD_OUT, _FRESH))
    return rows[held_out + fresh :], rows[:held_out], rows[held_out : held_out + fresh]
