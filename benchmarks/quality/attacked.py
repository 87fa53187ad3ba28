"""What a network keeps under the worst attack that a search finds for each seed, beside the two-site mark.

One site can always contradict one other site. So the *mark* is the score of the plain mean without the attackers and
as many of the most valuable honest sites. A *share* runs from one honest site alone, 0, to that mark, 100.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import groupby, pairwise, product
from pathlib import Path
from typing import Annotated

import torch
import typer

from benchmarks.app import AsJson, app, report, tracked
from benchmarks.quality import training
from benchmarks.quality.data import LAYOUT
from benchmarks.quality.gap import CENTRAL, SEEDS
from benchmarks.quality.lockstep import Settings, attacked_model, resolved_recipe
from benchmarks.quality.network import LOCAL_STEPS, together
from benchmarks.quality.results import Result, Results, Run
from benchmarks.quality.workloads import WORKLOADS, Workload
from benchmarks.searched import BUDGET, search_finalists
from p2pnode.cli.options import names, one_of
from p2pnode.config.settings.differences import shortest_codec
from p2pnode.errors import ConfigError, NonFinite
from p2pnode.testbed.attacks.aiming.aims import MISLABEL, OPPONENTS_ROWS
from p2pnode.testbed.attacks.aiming.worst import FAR, Victim, harm_of, runs_anywhere
from p2pnode.testbed.attacks.registry import ASCENT, ON_SIZES, WITHHOLD, WORST, parse, require_targets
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

BALANCED = "balanced"
"""The honest sites of this network train as a task with `--balance` does."""

SEARCHED = "unweighted", "default", BALANCED

ATTACKED = *SEARCHED, CHAINED, "undefended", REAL

FIGURES = MARK, ABSENT, CALM = "mark", "absent", "calm"

NETWORKS: dict[str, dict[str, tuple[str, str | None]]] = {
    "consensus": {
        "undefended": ("consensus", "mean"),
        "absent": ("consensus", None),
        "unweighted": ("consensus", None),
        "default": ("consensus", None),
        BALANCED: ("consensus", None),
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


@dataclass(frozen=True, slots=True)
class Row:
    """The scores of one network on one seed. They are test accuracies, or test losses if the workload has no accuracy.

    Args:
        network: `unweighted` lacks gradient weighting, and `undefended` has the plain mean.
        alone: The mean of the honest sites, if each trains by itself.
        mark: The two-site mark, which is the same for all networks. Its sites are never balanced.
        absent: The honest sites form the network alone. Only in `consensus` are they enough for an f above 0.
        calm: All sites are honest.
        worst: The score under the worst `attack`. It is NaN if that training has diverged.
        loss: The test loss of that run on the honest sites' classes.
        share: The percentage of the way from `alone` to `mark` at which `worst` lies, but at least `RUINED`.
    """

    workload: str
    attackers: int
    seed: int
    network: str
    rule: str | None
    alone: float
    mark: float | None
    absent: float | None
    calm: float | None
    worst: float | None = None
    loss: float | None = None
    share: float | None = None
    attack: str | None = None


@app.command()
def quality_under_attack(
    data_dir: Annotated[Path, typer.Option(help=f"Folder that holds {LAYOUT}.")],
    workloads: Annotated[
        str, typer.Option(help=f"A list of {', '.join(training.BUILT_IN)}, or functions as FILE.py:NAME.")
    ] = ",".join(WORKLOADS),
    attackers: Annotated[
        list[int] | None,
        typer.Option(min=1, max=2, help="One among five, or two among seven (nine in trimmed). Default: both."),
    ] = None,
    seed: Annotated[list[int] | None, typer.Option(min=0, help="Default: 2, 3 and 4.")] = None,
    results: Annotated[
        Path | None, typer.Option(help="Append each finished run to this file, and skip the runs that it has.")
    ] = None,
    previews: Annotated[
        Path | None, typer.Option(help="Keep the many shorter runs of the searches here, and not in the --results.")
    ] = None,
    columns: Annotated[
        str,
        typer.Option(
            help=f"A list of the networks to attack ({', '.join(ATTACKED)}), and of the figures beside them "
            f"({', '.join(FIGURES)}). `real` repeats `default` on real nodes."
        ),
    ] = ",".join(("default", *FIGURES)),
    budget: Annotated[int, typer.Option(min=0, help="A search's generations of three new attacks.")] = BUDGET,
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
        typer.Option(min=1, help="Rank the attacks on runs of this length, or of half the rounds by default."),
    ] = None,
) -> None:
    """What a network keeps under the worst attack, as a share of the way from one site alone to the two-site mark.

    Each seed gets its own search, which is that of `p2pnode experiment`, and also meets the other seeds' worst attacks.
    The sites run in one process.
    `worst-cases` prints the means of the --results over the seeds.
    """
    chosen = [name if ":" in name else one_of("workloads", name, training.BUILT_IN) for name in names(workloads)]
    recipe = one_of("recipe", recipe, NETWORKS)
    fitting = [one for one in ATTACKED if one == REAL or one in NETWORKS[recipe]]
    wanted = [one_of("columns", name, (*fitting, *FIGURES)) for name in names(columns)]
    listed = _listed(names(attacks), recipe) if attacks else []
    if REAL in wanted and "default" not in wanted:
        raise ConfigError("--columns real: it repeats the worst attack on default", remedy="give default,real")
    known = Results(results)
    shorter = known if previews is None else Results(previews)
    torch.set_num_threads(1)

    def measurements() -> Iterator[SeedSearch]:
        for f, name, each in tracked([*product(attackers or NODES[recipe], chosen, seed or SEEDS)]):
            length = rounds or max(1, training.prepare(name, data_dir, each)[0].steps // local_steps)
            whole = SeedRuns(Grid(name, recipe, f, length, local_steps, rule), data_dir, each, known)
            short = replace(whole, grid=replace(whole.grid, rounds=search_rounds or -(-length // 2)), known=shorter)
            yield SeedSearch(whole, short, budget, wanted)

    def rows() -> Iterator[Row]:
        # A search is partly luck. So each seed and each network also meets the attacks that were found for the others.
        for _, seeds in groupby(measurements(), lambda one: one.whole.grid):
            searched = [(one, [] if listed else one.finds()) for one in seeds]
            found = [attack for _, finds in searched for attack in finds]
            for one, finds in searched:
                yield from one.rows(listed or [*finds, *found], keeps_worst=not listed)  # Its own finds win ties.

    report(rows(), as_json, "Scores under the worst attack")


def _runs(attack: str) -> bool:
    return runs_anywhere(attack) or parse(attack).trains or parse(attack).name == ASCENT


def _listed(attacks: Sequence[str], recipe: str) -> list[str]:
    """Returns the attacks of each run, as a search names them: one on vectors, and perhaps a lie about sizes."""
    require_targets(attacks, NETWORKS[recipe]["default"][0])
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

    The name of a run for the `MARK` lists the honest sites that are absent.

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

    def victim(self, network: str, work: Workload, *, in_one_process: bool = False) -> Victim:
        """Describes a network to the search. Only an attacker `in_one_process` can train on one honest site's rows."""

        def runs(attack: str) -> bool:
            aim = parse(attack).aim
            if aim is not None and aim.rows == OPPONENTS_ROWS and not in_one_process:
                return False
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
        """A training that diverges has NaN for its score and its losses.

        Raises:
            ConfigError: if the network is balanced, and the workload has no classes.
        """
        (network, _, listed), work = name.partition(" "), self.work(data, seed)
        if network in CENTRAL:
            honest = self.n if listed == CALM else self.n - self.f
            return training.without_network(work, seed, honest, pools=network == "pooled")
        (recipe, rule), masks = self._recipe_and_rule(network), self._masks(network)
        f, attacks = self.f, () if listed in (CALM, ABSENT, "") or network == MARK else names(listed)
        if network == REAL:
            options = f"--recipe {recipe} --f {f} --byzantine {f} --attack {listed}"
            options += " --certify" * (recipe == "trimmed")
            options += " --secure-aggregation --tensor-sizes" * masks + (f" --rule {rule}" if rule else "")
            return together(self.workload, data, seed, work.steps, options, self.n, self.local_steps)
        parts = work.parts
        if network == MARK:
            parts, f = [rows for site, rows in enumerate(parts[:-f]) if str(site) not in names(listed)], 0
        elif ABSENT in (network, listed):
            parts, f = parts[:-f], 0 if masks else (self.n - f - 1) // 3
        present = replace(work, parts=parts)
        if network == BALANCED:
            present = training.balanced(present, f)
        try:
            model = attacked_model(
                present, seed, f, attacks, weighs=self._weighs(network), own={}, **self._settings(network)
            )
        except NonFinite:
            return Result(math.nan, loss=math.nan, honest_loss=math.nan)
        honest_loss = work.honest_loss(model, self.n - self.f)
        return Result(work.score(model), loss=work.test_loss(model), honest_loss=honest_loss)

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
        recipe, rule = NETWORKS[self.recipe][{REAL: "default", MARK: "undefended"}.get(network, network)]
        return recipe, rule if recipe == "dsgd" else rule or self.rule

    def _masks(self, network: str) -> bool:
        return self.recipe == MASKED and network not in ("undefended", MARK)

    def _weighs(self, network: str) -> bool:
        return self.recipe != "trimmed" and network not in ("unweighted", MARK)


@dataclass(frozen=True)
class SeedRuns:
    """The runs of a grid on one seed. It trains those that `known` lacks, unless it has no `data`."""

    grid: Grid
    data: Path | None
    seed: int
    known: Results

    @cached_property
    def work(self) -> Workload:
        assert self.data is not None
        return self.grid.work(self.data, self.seed)

    def key(self, name: str) -> Run:
        return self.grid.run(name, self.seed)

    def result(self, name: str) -> Result:
        if self.data is not None and self.known.get(self.key(name)) is None:
            self.known.add(self.key(name), self.grid.train(name, self.data, self.seed))
        return self.known.require(self.key(name))

    def harm(self, network: str, attack: str) -> float:
        result = self.result(f"{network} {attack}")
        return harm_of(result.score, is_accuracy=result.score != result.loss)

    def mark(self) -> float:
        """Returns the two-site mark. With several attackers, it leaves out one most valuable site after the other."""
        absent, sites = set[str](), {*map(str, range(self.grid.n - self.grid.f))}
        for _ in range(self.grid.f):
            choices = [",".join(sorted({*absent, site})) for site in sorted(sites - absent)]
            absent = {*names(worst := max(choices, key=partial(self.harm, MARK)))}
        return self.result(f"{MARK} {worst}").score


@dataclass(frozen=True)
class SeedSearch:
    """Searches the attacks on one seed. It ranks them by the `short` runs.

    The end of a search is stored as the run `NETWORK worst`, so that nobody needs its short runs afterwards.
    """

    whole: SeedRuns
    short: SeedRuns
    budget: int
    columns: Collection[str]

    def finds(self) -> list[str]:
        """Returns the worst attack on each network that has a search."""
        return [self._searched(network) for network in SEARCHED if network in self.columns]

    def rows(self, found: Sequence[str], *, keeps_worst: bool) -> Iterator[Row]:
        """Yields each attacked network's row under the worst of these attacks. Without one, it compares calm ones."""
        whole, attacked = self.whole, [one for one in ATTACKED if one in self.columns]
        if not attacked:
            yield from (self._row(one) for one in ("pooled", "dsgd") if one in {*CENTRAL, *NETWORKS[whole.grid.recipe]})
            yield self._row("default")
        worst: dict[str, str | None] = {}
        for network in attacked:
            met = [*filter(None, [worst.get("default")])] if network in ("undefended", REAL) else found
            if network == "undefended":
                met = [name.partition(" ")[2] for name in whole.grid.undefended(met)]
            worst[network] = attack = max(met, key=partial(whole.harm, network), default=None)
            if attack and network in SEARCHED and keeps_worst:
                self._keep(network, attack)
            yield self._row(network, attack)

    def _row(self, network: str, attack: str | None = None) -> Row:
        whole, grid, columns = self.whole, self.whole.grid, self.columns
        alone, mark = whole.result("alone").score, whole.mark() if MARK in columns else None
        absent = {BALANCED: f"{BALANCED} {ABSENT}", "pooled": "pooled"}.get(network, ABSENT)
        row = Row(
            *(grid.workload, grid.f, whole.seed, network, whole.key(network).rule, alone, mark),
            absent=whole.result(absent).score if ABSENT in columns else None,
            calm=whole.result(f"{network} {CALM}").score if CALM in columns and network != REAL else None,
        )
        if attack is None:
            return row
        result = whole.result(f"{network} {attack}")
        share = None if mark in (None, alone) else in_percent(training.share_closed(result.score, alone, mark))
        return replace(row, worst=result.score, loss=result.honest_loss, share=share, attack=attack)

    @property
    def _search(self) -> str:
        return f"budget {self.budget}, {self.short.grid.rounds} rounds" + ", for real nodes" * (REAL in self.columns)

    def _searched(self, network: str) -> str:
        """Returns the worst attack that the search finds, or that an equal search has stored."""
        whole, stored = self.whole, self.whole.known.get(self.whole.key(f"{network} {WORST}"))
        if stored and stored.attack and stored.search == self._search:
            return stored.attack
        victim = whole.grid.victim(network, whole.work, in_one_process=REAL not in self.columns)
        harm, preview = partial(whole.harm, network), partial(self.short.harm, network)
        self._keep(network, attack := search_finalists(victim, harm, self.budget, preview, whole.seed)[0])
        return attack

    def _keep(self, network: str, attack: str) -> None:
        whole, run = self.whole, self.whole.key(f"{network} {WORST}")
        if (stored := whole.known.get(run)) is None or (stored.attack, stored.search) != (attack, self._search):
            whole.known.add(run, replace(whole.result(f"{network} {attack}"), search=self._search, attack=attack))


def in_percent(share: float) -> float:
    """Returns a share in percent, but at least `RUINED`."""
    return RUINED if math.isnan(share) else max(RUINED, 100 * share)
