"""What a rule costs an honest site that is unlike the others, also if an attacker tries to frame that site."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Annotated

import torch
import typer
from torch import nn

from benchmarks.app import AsJson, app, report, tracked
from benchmarks.quality import workloads
from benchmarks.quality.data import LAYOUT, Samples
from benchmarks.quality.gap import SEEDS
from benchmarks.quality.lockstep import attacked_score
from benchmarks.quality.members import USUAL, Habits
from benchmarks.quality.workloads import SGD, SITES, Workload
from p2pnode.cli.options import names, one_of
from p2pnode.testbed.experiments.provenance import rule_for


def _with_classes(work: Workload, own: int, seed: int, *, others_too: bool) -> Workload:
    """Gives the first site all rows of the last `own` classes, and deals the other rows out evenly."""
    labels = work.train[1]
    is_own = labels > labels.max() - own
    rest = (~is_own).nonzero()[:, 0]
    rest = rest[torch.randperm(len(rest), generator=torch.Generator().manual_seed(seed))]
    shares = list(rest.chunk(SITES)) if others_too else [rest[:0], *rest.chunk(SITES - 1)]
    return replace(work, parts=[torch.cat([is_own.nonzero()[:, 0], shares[0]]), *shares[1:]])


def _among_small_sites(data: Path, seed: int) -> Workload:
    """The other sites have 50 rows each, and soon know them by heart."""
    work = workloads.sgd(data, seed)
    rows = torch.randperm(len(work.train[1]), generator=torch.Generator().manual_seed(seed))
    return replace(work, parts=[rows[200:], *rows[:200].chunk(SITES - 1)])


def _rare_class(data: Path, seed: int) -> Workload:
    return _with_classes(workloads.mlp(data, seed), 1, seed, others_too=True)


def _rare_class_with_sgd(data: Path, seed: int) -> Workload:
    return _with_classes(workloads.sgd(data, seed), 1, seed, others_too=True)


def _own_rows(data: Path, seed: int) -> Workload:
    return _with_classes(workloads.text(data, seed), 15, seed, others_too=False)


def _own_feature(data: Path, seed: int) -> Workload:
    """Half of the first site's rows have a category with a large effect. No other site has that category."""
    random = torch.Generator().manual_seed(seed)
    effects = torch.randn(20, generator=random).index_fill(0, torch.tensor(0), 6)

    def rows(sites: int) -> Samples:
        x = torch.randn(2000 * sites, len(effects), generator=random)
        x[:, 0] = torch.arange(len(x)) < 1000
        return x, (x @ effects + torch.randn(len(x), generator=random) > 0).long()

    def model() -> nn.Module:
        return nn.Sequential(nn.Linear(len(effects), 64), nn.ReLU(), nn.Linear(64, 2))

    parts = list(torch.arange(2000 * SITES).chunk(SITES))
    return Workload(model, rows(SITES), rows(1), parts, workloads.Adam, 3e-3, workloads.constant, 400, 32)


def _with_sgd(make: Callable[[Path, int], Workload], lr: float) -> Callable[[Path, int], Workload]:
    return lambda data, seed: replace(make(data, seed), optimizer=SGD, lr=lr)


CASES: dict[str, tuple[Callable[[Path, int], Workload], Habits]] = {
    "rare-class": (_rare_class, USUAL),
    "rare-class-sgd": (_rare_class_with_sgd, USUAL),
    "own-rows": (_own_rows, USUAL),
    "own-rows-sgd": (_with_sgd(_own_rows, 1.0), USUAL),
    "own-feature": (_own_feature, USUAL),
    "own-feature-sgd": (_with_sgd(_own_feature, 0.02), USUAL),
    "slow": (workloads.text, Habits(pace=0.2)),
    "large": (workloads.text, Habits(samples=20, script=lambda work: replace(work, batch=8 * work.batch))),
    "among-small-sites": (_among_small_sites, Habits(samples=100)),
    "late": (workloads.text, Habits(misses=lambda step: step < 15 or step % 3 == 0)),
    "other-optimizer": (workloads.text, Habits(script=lambda work: replace(work, optimizer=SGD, lr=1.0))),
    "higher-rate": (workloads.text, Habits(script=lambda work: replace(work, lr=3 * work.lr))),
}
"""The name of each case → its workload, and the habits of its first site, which is the unusual one."""


def _with_own_test(work: Workload) -> Workload:
    """Returns the workload with test rows whose classes are as frequent as at the first site."""
    x, y = work.test
    own = torch.bincount(work.train[1][work.parts[0]], minlength=int(y.max()) + 1)
    rows = torch.multinomial((own / torch.bincount(y))[y], 10000, True, generator=torch.Generator().manual_seed(0))
    return replace(work, test=(x[rows], y[rows]))


FRAMES = "frame", "mimic", "aimed=site=-1+reach=4", "aimed=site=1+momentum=0.6+last=0.6+reach=4"
"""These side with the farthest honest site, copy an honest site, cancel the farthest one, or overshoot with it."""


@dataclass(frozen=True, slots=True)
class Row:
    """Each figure is the accuracy in percent on the unusual site's own classes, as a mean over the seeds.

    Args:
        default: All sites are honest.
        default_longer: The same after four times the steps.
        default_framed: The last site runs the attack in `framed_by`, which is the worst of the `FRAMES`.
        rule: It is the default.
    """

    site: str
    default: float
    default_longer: float
    default_framed: float
    framed_by: str
    rule: str


@app.command()
def unusual_sites(
    data_dir: Annotated[Path, typer.Option(help=f"Folder that holds {LAYOUT}.")],
    cases: Annotated[str, typer.Option(help="A list of the unusual sites.")] = ",".join(CASES),
    seed: Annotated[list[int] | None, typer.Option(min=0, help="Default: 2, 3 and 4.")] = None,
    as_json: AsJson = False,
    recipe: Annotated[str, typer.Option(help="consensus or trimmed, each with ten local steps.")] = "consensus",
) -> None:
    """What the default rule costs one unusual honest site among five. The sites run in one process."""
    chosen = [one_of("cases", name, CASES) for name in names(cases)]
    recipe = one_of("recipe", recipe, ("consensus", "trimmed"))
    torch.set_num_threads(1)
    rows = (_row(name, data_dir, seed or SEEDS, recipe) for name in tracked(chosen))
    report(rows, as_json, "The site's own accuracy")


def _row(case: str, data: Path, seeds: Sequence[int], recipe: str) -> Row:
    make, habits = CASES[case]
    works = {seed: _with_own_test(make(data, seed)) for seed in seeds}
    score = partial(attacked_score, recipe=recipe, weighs=recipe == "consensus", first=habits)

    def accuracy(*attacks: str, times: int = 1) -> float:
        return 100 * fmean(
            score(replace(work, steps=times * work.steps), seed, 1, attacks) for seed, work in works.items()
        )

    worst = min((accuracy(attack), attack) for attack in FRAMES)
    return Row(case, accuracy(), accuracy(times=4), *worst, rule_for(recipe))
