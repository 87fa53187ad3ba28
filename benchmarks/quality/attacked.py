"""The share of the gap to pooled training that a network still closes under the worst attack that a search finds."""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise, product
from pathlib import Path
from statistics import fmean
from typing import Annotated

import torch
import typer

from benchmarks.app import AsJson, app, report, tracked
from benchmarks.quality import training
from benchmarks.quality.data import LAYOUT
from benchmarks.quality.gap import CENTRAL, SEEDS
from benchmarks.quality.lockstep import attacked_score
from benchmarks.quality.results import Result, Results, Run
from benchmarks.quality.workloads import WORKLOADS
from p2pnode.aggregation.registry import ROTATED
from p2pnode.cli.options import names, one_of
from p2pnode.config.settings.differences import shortest_codec
from p2pnode.errors import ConfigError
from p2pnode.testbed.attacks.aiming.aims import MISLABEL
from p2pnode.testbed.attacks.aiming.spaces import STARTS, Attacks
from p2pnode.testbed.attacks.aiming.worst import IN_SCOPE, Search, runs_anywhere
from p2pnode.testbed.attacks.registry import ASCENT, ON_SIZES, parse, require_rounds
from p2pnode.testbed.attacks.strategies import strategy_of

MASKED = "masked"
"""This table is of `consensus` with secure aggregation. Its former network has no tensor sizes, and cuts no spikes."""

NODES = {"consensus": {1: 5, 2: 7}, MASKED: {1: 5, 2: 7}, "trimmed": {1: 5, 2: 9}}
"""The number of sites for each recipe and number of attackers."""

FORMER_RULE = "remembering-huber-mean"
"""The rule that ignores the gradient sizes."""

SEARCH_SEED = 0
"""The search runs with this seed. Only its finalists then run with the measured seeds."""

CHAINED = "chained"
"""This network of `trimmed` has the codec of a large model. It meets the attacks that are found for the others."""

SEARCHED = "unweighted", "former", "default"
COLUMNS = "undefended", "absent", *SEARCHED, CHAINED, "calm"

NETWORKS: dict[str, dict[str, tuple[str, str | None]]] = {
    "consensus": {
        "undefended": ("consensus", "mean"),
        "absent": ("consensus", None),
        "unweighted": ("consensus", None),
        "former": ("consensus", FORMER_RULE),
        "default": ("consensus", None),
    },
    MASKED: {"former": ("consensus", None), "default": ("consensus", None)},
    "trimmed": {
        "undefended": ("dsgd", None),
        "absent": ("dsgd", None),
        "dsgd": ("dsgd", None),
        "former": ("trimmed", "trimmed-mean"),
        "default": ("trimmed", ROTATED),
        CHAINED: ("trimmed", ROTATED),
    },
}
"""The table of each recipe compares these networks. Each has a recipe, and a rule or that recipe's default."""

RUINED = -1000.0
"""The share in percent of a run that diverges, or whose loss has grown beyond any meaningful comparison."""

UNDEFENDED = {"consensus": "undefended ipm=10,sizes-zero", "trimmed": "undefended aimed=mean=-1+reach=100"}
"""Both attacks oppose the honest move. On models, `ipm` would negate all weights, which an MLP can survive."""

ABSENT, CALM = "absent", "calm"


@dataclass(frozen=True, slots=True)
class Row:
    """Each figure is a share of the gap in percent, from one honest site alone to the honest sites' pooled data.

    Args:
        undefended: The rule is the plain mean. A share below `RUINED` is shown as that.
        absent: The honest sites form the network alone.
        unweighted, former, default: This is the mean over the seeds under the network's worst attack, which the next
            field names. The first network lacks gradient weighting, and the second has the recipe's former rule.
        dsgd_calm, former_calm, default_calm: All sites are honest, and the gap is that of all their data.
        chained, chained_calm: These are `default` and `default_calm` of `trimmed` with a codec.
    """

    workload: str
    attackers: int
    undefended: float | None
    absent: float | None
    unweighted: float | None
    unweighted_under: str | None
    former: float | None
    former_under: str | None
    default: float | None
    default_under: str | None
    dsgd_calm: float | None
    former_calm: float | None
    default_calm: float | None
    chained: float | None = None
    chained_calm: float | None = None


@app.command()
def quality_under_attack(
    data_dir: Annotated[Path, typer.Option(help=f"Folder that holds {LAYOUT}.")],
    workloads: Annotated[str, typer.Option(help="A list of workloads, as for `quality`.")] = ",".join(WORKLOADS),
    attackers: Annotated[
        list[int] | None,
        typer.Option(min=1, max=2, help="One among five, or two among seven (nine in trimmed). Default: both."),
    ] = None,
    seed: Annotated[list[int] | None, typer.Option(min=0, help="Default: 2, 3 and 4.")] = None,
    results: Annotated[
        Path | None, typer.Option(help="Append each finished run to this file, and skip the runs that it has.")
    ] = None,
    columns: Annotated[str, typer.Option(help="A list of the networks to measure.")] = ",".join(COLUMNS),
    budget: Annotated[
        int,
        typer.Option(
            min=len(STARTS), help="Choices of `aimed` that each search tries without training, and again with it."
        ),
    ] = 48,
    as_json: AsJson = False,
    recipe: Annotated[
        str, typer.Option(help="consensus, masked for that with masks, or trimmed beside dsgd.")
    ] = "consensus",
    attacks: Annotated[
        str,
        typer.Option(
            help="A list of attacks on vectors to try in place of the search. "
            "A lie about gradient sizes, such as sizes-zero, joins the attack before it."
        ),
    ] = "",
) -> None:
    """How much of the gap to pooled training is closed under the worst attack that the searches find.

    The search is that of `p2pnode experiment`, with a seed of its own. The sites run in one process.
    """
    chosen = [name if ":" in name else one_of("workloads", name, WORKLOADS) for name in names(workloads)]
    known, wanted = Results(results), [one_of("columns", name, COLUMNS) for name in names(columns)]
    recipe = one_of("recipe", recipe, NETWORKS)
    listed = _listed(names(attacks), recipe) if attacks else []
    torch.set_num_threads(1)
    cells = tracked([*product(attackers or NODES[recipe], chosen)])
    rows = (_Grid(name, recipe, f, data_dir, known).row(seed or SEEDS, wanted, budget, listed) for f, name in cells)
    report(rows, as_json, "Percent of the gap closed under attack")


def _runs(attack: str) -> bool:
    return runs_anywhere(attack) or parse(attack).trains or parse(attack).name == ASCENT


def _listed(attacks: Sequence[str], recipe: str) -> list[str]:
    """Returns the attacks of each run, as a search names them: one on vectors, and perhaps a lie about sizes."""
    require_rounds(attacks, NETWORKS[recipe]["default"][0])
    runs: list[str] = []
    for before, name in pairwise(["", *attacks]):
        if name in ON_SIZES:
            if not before or before in ON_SIZES:
                raise ConfigError(
                    f"--attacks {name}: a lie about gradient sizes joins the attack on vectors before it",
                    remedy=f"name one for each lie, as in ascent,{name}",
                )
            runs[-1] += f",{name}"
        elif strategy_of(parse(name)) is None or not _runs(name):
            raise ConfigError(
                f"--attacks {name}: here, an attacker only computes one vector from the honest ones",
                remedy="choose such an attack, as alie or fang, or one that trains, as climb or ascent",
            )
        else:
            runs.append(name)
    return runs


@dataclass(frozen=True)
class _Grid:
    """The runs of one workload with f attackers. A run is named by its network and its attacks."""

    workload: str
    recipe: str
    f: int
    data: Path
    known: Results

    @property
    def n(self) -> int:
        return NODES[self.recipe][self.f]

    def row(self, seeds: Sequence[int], columns: Collection[str], budget: int, listed: Sequence[str]) -> Row:
        networks = NETWORKS[self.recipe]
        columns = {*columns} & {*networks, CALM}
        undefended = self._closes(UNDEFENDED[self.recipe], seeds) if "undefended" in columns else None
        absent = self._closes(ABSENT, seeds) if ABSENT in columns else None
        # A search is partly luck. So each network also meets the attacks that were found for the others.
        found = listed or [
            one for network in SEARCHED if network in columns for one in self._finalists(network, budget)
        ]
        unweighted, former, default = (
            min((self._closes(f"{network} {one}", seeds), one) for one in found) if network in columns else (None, None)
            for network in SEARCHED
        )
        calm = (
            self._closes(f"{network} {CALM}", seeds) if CALM in columns and network in networks else None
            for network in ("dsgd", "former", "default")
        )
        row = Row(self.workload, self.f, undefended, absent, *unweighted, *former, *default, *calm)
        if CHAINED not in columns:
            return row
        return replace(
            row,
            chained=min((self._closes(f"{CHAINED} {one}", seeds) for one in found), default=None),
            chained_calm=self._closes(f"{CHAINED} {CALM}", seeds) if CALM in columns else None,
        )

    def _finalists(self, network: str, budget: int) -> list[str]:
        def harms(candidates: Sequence[Attacks]) -> list[float]:
            shares = (self._closes(f"{network} {','.join(attacks)}", [SEARCH_SEED]) for attacks in candidates)
            return [math.inf if share == RUINED else -share for share in shares]

        lies = self._lies() if self._weighs(network) else ()
        scopes = tuple(IN_SCOPE) if self.recipe == "trimmed" else ()
        return [",".join(one) for one in Search(harms).finalists(budget, lies, scopes=scopes, runs=self._runs)]

    def _runs(self, attack: str) -> bool:
        if (aim := parse(attack).aim) is not None and aim.goal == MISLABEL:
            return training.prepare(self.workload, self.data, SEARCH_SEED, self.n)[0].loss is None
        return _runs(attack)

    def _weighs(self, network: str) -> bool:
        if self.recipe == MASKED:
            return network == "default"
        return self.recipe == "consensus" and network != "unweighted"

    def _lies(self) -> list[str]:
        """A workload with SGD states no sizes."""
        work, model = training.prepare(self.workload, self.data, SEARCH_SEED, self.n)
        is_sgd = isinstance(work.optimizer(model.parameters(), lr=work.lr), torch.optim.SGD)
        return [] if is_sgd else sorted(ON_SIZES, reverse=True)

    def _closes(self, run: str, seeds: Sequence[int]) -> float:
        """Returns the mean share of the gap in percent, but at least `RUINED`."""
        ends = [f"{end} {CALM}" if run.endswith(CALM) else end for end in CENTRAL]
        scores = ([self._score(each, seed) for each in (run, *ends)] for seed in seeds)
        share = 100 * fmean(training.share_closed(*each) for each in scores)
        return RUINED if math.isnan(share) else max(RUINED, share)

    def _score(self, name: str, seed: int) -> float:
        table = "" if self.recipe == "consensus" else f"{self.recipe}, "
        run = Run(self.workload, seed, f"{table}{self.f} of {self.n}: {name}")
        if (result := self.known.get(run)) is None:
            work, _ = training.prepare(self.workload, self.data, seed, self.n)
            network, _, listed = name.partition(" ")
            if network in CENTRAL:
                score = CENTRAL[network](work, seed, self.n - (0 if listed == CALM else self.f))
            else:
                f, attacks = self.f, () if listed in (CALM, "") else names(listed)
                if name == ABSENT:
                    work, f = replace(work, parts=work.parts[:-f]), (self.n - f - 1) // 3
                recipe, rule = NETWORKS[self.recipe][network]
                weighs, masks = self._weighs(network), self.recipe == MASKED
                codec = shortest_codec(f) if network == CHAINED else None
                score = attacked_score(
                    work, seed, f, attacks, weighs=weighs, recipe=recipe, rule=rule, masks=masks, codec=codec
                )
            self.known.add(run, result := Result(score))
        return result.score
