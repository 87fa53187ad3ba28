"""The share of the gap to pooled training that a network still closes under the worst attack that a search finds."""

import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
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
from benchmarks.quality.lockstep import Settings, attacked_model, resolved_recipe
from benchmarks.quality.long_workloads import LONG_WORKLOADS, SCHEDULES
from benchmarks.quality.network import LOCAL_STEPS, together
from benchmarks.quality.results import Result, Results, Run
from benchmarks.quality.workloads import WORKLOADS, Workload
from p2pnode.cli.options import names, one_of
from p2pnode.config.settings.differences import shortest_codec
from p2pnode.errors import ConfigError, NonFinite
from p2pnode.testbed.attacks.aiming.aims import MISLABEL
from p2pnode.testbed.attacks.aiming.spaces import STARTS
from p2pnode.testbed.attacks.aiming.worst import BUDGET, FAR, SEARCH_SEED, Victim, finalists, harm_of, runs_anywhere
from p2pnode.testbed.attacks.registry import ASCENT, ON_SIZES, WITHHOLD, parse, require_rounds
from p2pnode.testbed.attacks.strategies import strategy_of
from p2pnode.testbed.experiments.provenance import rule_for

MASKED = "masked"
"""This table is of `consensus` with secure aggregation."""

NODES = {"consensus": {1: 5, 2: 7}, MASKED: {1: 5, 2: 7}, "trimmed": {1: 5, 2: 9}}
"""The number of sites for each recipe and number of attackers."""

REAL = "real"
"""Real nodes repeat the default network under its worst attack."""

CHAINED = "chained"
"""This network of `trimmed` has the codec of a large model. It meets the attacks that are found for the others."""

SEARCHED = "unweighted", "default"
COLUMNS = "undefended", "absent", *SEARCHED, CHAINED, "calm"

NETWORKS: dict[str, dict[str, tuple[str, str | None]]] = {
    "consensus": {
        "undefended": ("consensus", "mean"),
        "absent": ("consensus", None),
        "unweighted": ("consensus", None),
        "default": ("consensus", None),
    },
    MASKED: {
        "undefended": ("consensus", "mean"),
        "absent": ("consensus", None),
        "default": ("consensus", None),
    },
    "trimmed": {
        "undefended": ("dsgd", None),
        "absent": ("dsgd", None),
        "dsgd": ("dsgd", None),
        "default": ("trimmed", None),
        CHAINED: ("trimmed", None),
    },
}
"""The table of each recipe compares these networks. Each has a recipe, and a rule or that recipe's default."""

RUINED = -1000.0
"""The share in percent of a run that diverges, or whose loss has grown beyond any meaningful comparison."""

UNDEFENDED = dict.fromkeys(NODES, "undefended ipm=10,sizes-zero") | {"trimmed": f"undefended {FAR}"}
"""Both attacks oppose the honest move. On models, `ipm` would negate all weights, which an MLP can survive."""

ABSENT, CALM = "absent", "calm"


@dataclass(frozen=True, slots=True)
class Row:
    """Each figure is a share of the gap in percent, from one honest site alone to the honest sites' pooled data.

    Args:
        undefended: The rule is the plain mean. A share below `RUINED` is shown as that.
        absent: The honest sites form the network alone. Only in `consensus` are they enough for an f above 0.
        unweighted, default: This is the mean over the seeds under the network's worst attack, which the next field
            names. The first network lacks gradient weighting.
        dsgd_calm, default_calm: All sites are honest, and the gap is that of all their data.
        chained, chained_calm: These are `default` and `default_calm` of `trimmed` with a codec.
        real: This is `default` on real nodes.
    """

    workload: str
    attackers: int
    undefended: float | None
    absent: float | None
    unweighted: float | None
    unweighted_under: str | None
    default: float | None
    default_under: str | None
    dsgd_calm: float | None
    default_calm: float | None
    chained: float | None = None
    chained_calm: float | None = None
    real: float | None = None


@app.command()
def quality_under_attack(
    data_dir: Annotated[Path, typer.Option(help=f"Folder that holds {LAYOUT}.")],
    workloads: Annotated[
        str, typer.Option(help=f"A list of workloads, as for `quality`, or of {', '.join(LONG_WORKLOADS | SCHEDULES)}.")
    ] = ",".join(WORKLOADS),
    attackers: Annotated[
        list[int] | None,
        typer.Option(min=1, max=2, help="One among five, or two among seven (nine in trimmed). Default: both."),
    ] = None,
    seed: Annotated[list[int] | None, typer.Option(min=0, help="Default: 2, 3 and 4.")] = None,
    results: Annotated[
        Path | None, typer.Option(help="Append each finished run to this file, and skip the runs that it has.")
    ] = None,
    columns: Annotated[
        str, typer.Option(help="A list of the networks to measure. `real` repeats `default` on real nodes.")
    ] = ",".join(COLUMNS),
    budget: Annotated[
        int, typer.Option(min=len(STARTS), help="Choices of `aimed` in each space of a search.")
    ] = BUDGET,
    as_json: AsJson = False,
    recipe: Annotated[
        str, typer.Option(help="consensus, masked for that with masks, or trimmed beside dsgd.")
    ] = "consensus",
    attacks: Annotated[
        str,
        typer.Option(
            help="A list of attacks on vectors to try in place of the search. "
            "A lie about gradient sizes, such as sizes-zero, joins the attack before it, as withhold does in trimmed."
        ),
    ] = "",
    rule: Annotated[str | None, typer.Option(help="It replaces the recipe's default rule.")] = None,
    rounds: Annotated[int | None, typer.Option(min=1, help="By default, a workload takes its own steps.")] = None,
    local_steps: Annotated[int, typer.Option(min=1, help="The optimizer steps of a round.")] = LOCAL_STEPS,
    search_rounds: Annotated[
        int | None,
        typer.Option(
            min=1, help="Search on runs of this length. Its finds and the steady attacks then get whole runs."
        ),
    ] = None,
) -> None:
    """How much of the gap to pooled training is closed under the worst attack that the searches find.

    The search is that of `p2pnode experiment`, with a seed of its own. The sites run in one process.
    `worst-cases` prints the scores and losses of the --results.
    """
    chosen = [name if ":" in name else one_of("workloads", name, training.BUILT_IN) for name in names(workloads)]
    known, wanted = Results(results), [one_of("columns", name, (*COLUMNS, REAL)) for name in names(columns)]
    recipe = one_of("recipe", recipe, NETWORKS)
    listed = _listed(names(attacks), recipe) if attacks else []
    if not listed and SEARCH_SEED in (seed or ()):
        raise ConfigError(f"--seed {SEARCH_SEED}: the search chooses its attacks on it", remedy="choose another seed")
    if REAL in wanted and "default" not in wanted:
        raise ConfigError("--columns real: it repeats the worst attack on default", remedy="give default,real")
    torch.set_num_threads(1)

    def rows() -> Iterator[Row]:
        for f, name in tracked([*product(attackers or NODES[recipe], chosen)]):
            length = rounds or max(1, training.prepare(name, data_dir, SEARCH_SEED)[0].steps // local_steps)
            grid = Grid(name, recipe, f, length, local_steps, rule)
            yield _Measurement(grid, data_dir, known, budget, search_rounds).row(seed or SEEDS, wanted, listed)

    report(rows(), as_json, "Percent of the gap closed under attack")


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
        elif name == WITHHOLD and recipe == "trimmed" and runs:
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
class Grid:
    """Names and trains the runs of one workload with f attackers. A run's name has its network, and then its attacks.

    Args:
        rule: It replaces the default of the table's recipe. The undefended network keeps its own.
    """

    workload: str
    recipe: str
    f: int
    rounds: int
    local_steps: int = LOCAL_STEPS
    rule: str | None = None

    @property
    def n(self) -> int:
        return NODES[self.recipe][self.f]

    def run(self, name: str, seed: int) -> Run:
        """Returns the key of a run of today's code. The tables share the runs that do not depend on their recipe."""
        network = name.partition(" ")[0]
        run = Run(self.workload, seed, f"{self.f} of {self.n}: {name}", steps=self.rounds * self.local_steps)
        if network in CENTRAL:
            return run
        masks = self._masks(network)
        rule = rule_for(*self._recipe_and_rule(network), masks=masks)
        return run._replace(
            column=f"{self.recipe}, {run.column}" if masks or self.recipe == "trimmed" else run.column,
            rule=rule,
            local_steps=self.local_steps,
        )

    def undefended(self, attacks: Iterable[str]) -> list[str]:
        """Names the undefended runs. They also meet these attacks, as a model may survive `UNDEFENDED`."""
        return [UNDEFENDED[self.recipe], *(f"undefended {attack}" for attack in attacks)]

    def work(self, data: Path, seed: int) -> Workload:
        return replace(training.prepare(self.workload, data, seed, self.n)[0], steps=self.rounds * self.local_steps)

    def victim(self, network: str, work: Workload) -> Victim:
        def runs(attack: str) -> bool:
            aim = parse(attack).aim
            return work.loss is None if aim is not None and aim.goal == MISLABEL else _runs(attack)

        is_sgd = isinstance(work.optimizer(work.model().parameters(), lr=work.lr), torch.optim.SGD)
        is_trimmed = self.recipe == "trimmed"
        return Victim(
            has_layers=is_trimmed,
            rotates=is_trimmed,
            states_sizes=self._weighs(network) and not is_sgd,
            runs=runs,
            judges_work=resolved_recipe(work, self.f, **self._settings(network)).judges_work,
        )

    def train(self, name: str, data: Path, seed: int) -> Result:
        """A training that diverges has NaN for its score and its loss."""
        (network, _, listed), work = name.partition(" "), self.work(data, seed)
        if network in CENTRAL:
            honest = self.n if listed == CALM else self.n - self.f
            return training.without_network(work, seed, honest, pools=network == "pooled")
        (recipe, rule), masks = self._recipe_and_rule(network), self._masks(network)
        f, attacks = self.f, () if listed in (CALM, "") else names(listed)
        if network == REAL:
            options = f"--recipe {recipe} --f {f} --byzantine {f} --attack {listed}"
            options += " --certify" * (recipe == "trimmed")
            options += " --secure-aggregation --tensor-sizes" * masks + (f" --rule {rule}" if rule else "")
            return together(self.workload, data, seed, work.steps, options, self.n, self.local_steps)
        if network == ABSENT:
            work, f = replace(work, parts=work.parts[:-f]), 0 if masks else (self.n - f - 1) // 3
        try:
            model = attacked_model(
                work, seed, f, attacks, weighs=self._weighs(network), own={}, **self._settings(network)
            )
        except NonFinite:
            return Result(math.nan, loss=math.nan)
        return Result(work.score(model), loss=work.test_loss(model))

    def _settings(self, network: str) -> Settings:
        recipe, rule = self._recipe_and_rule(network)
        return Settings(
            recipe=recipe,
            rule=rule,
            masks=self._masks(network),
            codec=shortest_codec(self.f) if network == CHAINED else None,
            local_steps=self.local_steps,
        )

    def _recipe_and_rule(self, network: str) -> tuple[str, str | None]:
        recipe, rule = NETWORKS[self.recipe]["default" if network == REAL else network]
        return recipe, rule if recipe == "dsgd" else rule or self.rule

    def _masks(self, network: str) -> bool:
        return self.recipe == MASKED and network != "undefended"

    def _weighs(self, network: str) -> bool:
        return self.recipe != "trimmed" and network != "unweighted"


def percent_closed(results: Sequence[Result], alone: Sequence[Result], pooled: Sequence[Result]) -> float:
    """Returns the mean of the seeds' shares of the gap, but at least `RUINED`."""
    scores = ([one.score for one in each] for each in (results, alone, pooled))
    share = 100 * fmean(map(training.share_closed, *scores))
    return RUINED if math.isnan(share) else max(RUINED, share)


@dataclass(frozen=True)
class _Measurement:
    """Searches the attacks of a grid, and trains the runs that `known` lacks."""

    grid: Grid
    data: Path
    known: Results
    budget: int
    search_rounds: int | None

    def row(self, seeds: Sequence[int], columns: Collection[str], listed: Sequence[str]) -> Row:
        grid, networks = self.grid, NETWORKS[self.grid.recipe]
        columns = {*columns} & {*networks, CALM, REAL}
        absent = self._closes(ABSENT, seeds) if ABSENT in columns else None
        # A search is partly luck. So each network also meets the attacks that were found for the others.
        found = listed or [one for network in SEARCHED if network in columns for one in self._finalists(network)]
        search = None if listed else f"budget {self.budget}, {self.search_rounds or grid.rounds} rounds"
        unweighted, default, chained = (
            min((self._closes(f"{network} {one}", seeds, search), one) for one in found)
            if found and network in columns
            else (None, None)
            for network in (*SEARCHED, CHAINED)
        )
        controls = grid.undefended([default[1]] if default[1] else []) if "undefended" in columns else []
        undefended = min((self._closes(name, seeds) for name in controls), default=None)
        calm = (
            self._closes(f"{network} {CALM}", seeds) if CALM in columns and network in networks else None
            for network in ("dsgd", "default")
        )
        return replace(
            Row(grid.workload, grid.f, undefended, absent, *unweighted, *default, *calm),
            chained=chained[0],
            chained_calm=self._closes(f"{CHAINED} {CALM}", seeds) if {CHAINED, CALM} <= columns else None,
            real=self._closes(f"{REAL} {default[1]}", seeds) if REAL in columns else None,
        )

    def _finalists(self, network: str) -> list[str]:
        work = self.grid.work(self.data, SEARCH_SEED)

        def harm(grid: Grid, attack: str) -> float:
            return harm_of(self._result(grid, f"{network} {attack}", SEARCH_SEED).score, is_accuracy=work.loss is None)

        preview = partial(harm, replace(self.grid, rounds=self.search_rounds)) if self.search_rounds else None
        return finalists(self.grid.victim(network, work), partial(harm, self.grid), self.budget, preview)

    def _closes(self, name: str, seeds: Sequence[int], search: str | None = None) -> float:
        ends = [f"{end} {CALM}" if name.endswith(CALM) else end for end in CENTRAL]
        results = [self._result(self.grid, name, seed, search) for seed in seeds]
        return percent_closed(results, *([self._result(self.grid, end, seed) for seed in seeds] for end in ends))

    def _result(self, grid: Grid, name: str, seed: int, search: str | None = None) -> Result:
        if (result := self.known.get(run := grid.run(name, seed))) is None:
            self.known.add(run, result := replace(grid.train(name, self.data, seed), search=search))
        return result
