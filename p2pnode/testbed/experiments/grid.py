"""Experiment files: a TOML file defines a grid of cells, and each cell has one trial per seed.

    name = "rules-digits"

    [base]                                # settings of every trial
    task = "digits"
    nodes = 13
    byzantine = 2

    [grid]                                # all combinations, in this order; the last key varies fastest
    rule = ["median", "trimmed-mean"]
    attack = ["alie", "sign-flip"]
    seed = [1, 2, 3]

    [reference]                           # the base with these settings, to which the cells are compared
    recipe = "dsgd"
    byzantine = 0

Each `[[also]]` table adds a cell: the base with these settings. The value `"default"` omits a key, so that the recipe's
or the task's own value applies. Further choices of a recipe vary like other keys: `options.gather = ["all", "quorum"]`.
So do the settings of a script: `setting.lr = [0.01, 0.1]`.
"""

import json
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import cache
from hashlib import blake2b
from itertools import product
from math import prod
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field, create_model

from p2pnode.aggregation import registry as rules
from p2pnode.config import script_settings
from p2pnode.config.alternatives import naming_alternatives
from p2pnode.config.recipe import Recipe, build_recipe
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.config.settings import Settings, check, declaration, require_known
from p2pnode.config.settings.remedies import with_keys
from p2pnode.config.settings.table import OPTIONS, Entry, require_compatible
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import is_code_reference
from p2pnode.findings import Refusal
from p2pnode.legacy.formats import SETTINGS
from p2pnode.node.task_code import script_file
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.committee import MEMBERS_MAX, Committee
from p2pnode.system.user_files import read_toml
from p2pnode.testbed.attacks.aiming.worst import SEARCH_SEED
from p2pnode.testbed.attacks.registry import (
    WORST,
    backdoor_among,
    check_attacks,
    require_targets,
)
from p2pnode.testbed.experiments.provenance import provenance
from p2pnode.testbed.simulation.schedules import RUSHING_SCHEDULE, SCHEDULES
from p2pnode.testbed.simulation.server import require_server_attacks, require_server_rule, require_server_settings
from p2pnode.testbed.simulation.sweep import simulated_choices, would_state_sizes
from p2pnode.testbed.simulation.trial import Trial
from p2pnode.training.tasks.user_task import defaults_of, own

NO_ATTACK = "none"
"""Value of `attack` that makes all nodes honest."""

OMITTED = "default"
"""Value that omits a key."""

TRIALS_MAX = 100_000
"""Limit that catches mistakes in a grid. The largest published one has 3,680 trials."""

CURVE_POINTS = 20
"""Default number of evaluations during a trial."""

_SETTING = {
    "task": "{}",
    "recipe": "{}",
    "rule": "rule {}",
    "attack": "attack {}",
    "nodes": "n = {}",
    "byzantine": "{} Byzantine",
    "f": "f = {}",
    "alpha": "α = {}",
    "steps": "{} steps",
}
"""Text in titles for each setting that does not vary."""

_SCHEDULES = (RUSHING_SCHEDULE, *SCHEDULES)

_OPTIONS = "options"
_TABLES = (_OPTIONS, "setting")
_SEED = "seed"

Choices = dict[str, Any]
"""Settings of the file in one flat table, with keys such as `options.gather`."""


_AT_THE_TOP = ("recipe", "rule", "broadcast", "sub_rounds")
"""The settings of a recipe that are not in the table `options`."""


def _optional(entries: Iterable[Entry]) -> dict[str, Any]:
    """The fields of these settings, of which none is required."""
    fields: dict[str, Any] = {}
    for entry in entries:
        annotation, default = entry.field.rebuild_annotation(), entry.open
        if default is None:
            annotation = Annotated[annotation | None, entry.setting]
        fields[entry.name] = annotation, Field(default, description=entry.field.description)
    return fields


Options: Any = create_model(
    "Options",
    __base__=Settings,
    __doc__="Further choices of a recipe. The recipe's own value applies to omitted ones.",
    **_optional(one for one in OPTIONS.values() if one.section == "recipe" and one.name not in _AT_THE_TOP),
)

_OWN = ("task", "recipe", "rule", "data_dir")
"""A trial may name the user's files by them, and a genesis must not."""

_Shared: Any = create_model(
    "_Shared",
    __base__=Settings,
    **_optional(
        one
        for one in OPTIONS.values()
        if one.setting.simulated and one.name not in _OWN and (one.section != "recipe" or one.name in _AT_THE_TOP)
    ),
)


class TrialSettings(_Shared):
    """Settings of one trial, as in `p2pnode testnet`. Defaults come from the recipe or the task.

    Args:
        task: a built-in task, a plug-in's, or your own as `FILE.py:NAME`.
        script: in place of a task, the command of your script, such as `python train.py`. Its trials run as testnets,
            by default in `consensus`.
        setting: the values that the script reads by `p2pnode.setting`, such as `setting.lr`.
        recipe: the exchanges of a step.
        nodes: n. The data are split among all of them.
        byzantine: number of Byzantine nodes, if there is an attack. They collude.
        f: nodes that may be Byzantine or offline; default `byzantine`, or 0 for the plain mean outside `consensus`.
        attack: a list of attacks; `none` makes all nodes honest, and `worst` searches for the attack on vectors.
        schedule: behaviour of the simulated network. The default is `rushing`, in which attackers are never late, or
            `random` without them.
        rule: name, alias or pipeline of an aggregation rule, or your own as `FILE.py:NAME`.
        options: further choices of the recipe.
        seed: of the initial model, data split, batches, attacks and schedule.
        device: for training.
        data_dir: the folder of the task's data files.
        evaluate_every: steps between two points of the curve; by default the curve has 20.
        evaluate_samples: test samples per point; omitted, all.
        beyond_the_bound: whether to run settings that the bound of the recipe refuses. The plain mean runs without it,
            since it is the baseline.
        server: whether one trusted server aggregates all vectors in place of the protocol, as in most papers.
    """

    task: str = Field("digits", description="choose one that `p2pnode list tasks` shows")
    script: str | None = Field(None, description='write one command, such as "python train.py"')
    setting: script_settings.Values | None = Field(None, description=script_settings.REMEDY)
    recipe: str = Field("trimmed", description="choose one that `p2pnode list recipes` shows")
    nodes: Annotated[int, Field(ge=1, le=MEMBERS_MAX)] = Field(7, description=f"choose from 1 to {MEMBERS_MAX}")
    byzantine: Annotated[int, Field(ge=0)] = Field(0, description="choose a number of Byzantine nodes, from 0")
    f: Annotated[int, Field(ge=0)] | None = Field(None, description="choose a number of nodes, from 0")
    attack: str = Field(NO_ATTACK, description=f"choose some that `p2pnode list attacks` shows, or {NO_ATTACK}")
    schedule: str | None = Field(None, description=f"choose one of {', '.join(_SCHEDULES)}")
    rule: str | None = Field(None, description="choose one that `p2pnode list rules` shows")
    options: Options = Field(Options(), description="write a table of recipe options")
    seed: Annotated[int, Field(ge=0, lt=2**63)] = Field(0, description="choose an integer from 0")
    device: str = Field("cpu", description="choose cpu, or a GPU such as cuda, cuda:1, xpu or mps")
    data_dir: str | None = Field(None, description="name the folder of the task's files")
    evaluate_every: Annotated[int, Field(ge=1)] | None = Field(None, description="choose a number of steps, from 1")
    evaluate_samples: Annotated[int, Field(ge=1)] | None = Field(None, description="choose a number of samples, from 1")
    beyond_the_bound: bool = Field(False, description="choose true or false")
    server: bool = Field(False, description="choose true or false")

    def trial(self) -> Trial:
        """The trial with these settings. No attack means no Byzantine nodes, and vice versa, so that keys are unique.

        Raises:
            ConfigError: if a name is unknown, n and f form no committee, or no theorem covers the settings.
        """
        if self.script is not None and "recipe" not in self.model_fields_set:
            return self.model_copy(update={"recipe": "consensus"}).trial()
        attack, script = _items_of(self.attack), self._command()
        task = defaults_of(self.task)
        byzantine = self.byzantine if attack else 0
        f = self._tolerated()
        for key, count in (("byzantine", byzantine), ("f", f)):
            if count >= self.nodes:
                raise ConfigError(
                    f"{key} = {count}: at least one of {self.nodes} nodes must be honest",
                    remedy="choose fewer",
                    code="option.no-honest-node",
                )
        if task.needs_data_dir and self.data_dir is None:
            raise ConfigError(
                f"data_dir is missing: {task.name} reads files from a folder",
                remedy=task.remedy,
                code="data.folder-not-given",
            )
        options = self.options.model_dump(exclude_unset=True)
        shared = {name: getattr(self, name) for name in _Shared.model_fields}
        chosen = simulated_choices(self.recipe, rule=self.rule, **shared, **options)
        steps = chosen.steps or task.steps
        self._check_names(attack, chosen)
        if self.server:
            exchange = {name: getattr(self, name) for name in ("broadcast", "sub_rounds", "schedule", "keep_best")}
            require_server_settings(self.recipe, exchange | options)
            require_server_attacks(self._named_attacks)
        require_compatible(chosen)
        if script:
            facts = declaration.Facts(source="script", loop=True, shards=True)
            require_compatible(chosen | {"task": self.task, "data_dir": self.data_dir, "facts": facts})
        if is_code_reference(self.task) and own(self.task).optimiser is not None:
            require_compatible(chosen | {"task": self.task, "facts": declaration.Facts(own_optimiser=True)})
        is_baseline = self._averages and not chosen.secure_aggregation and (byzantine > f or (f and not chosen.rounds))
        is_beyond = self.beyond_the_bound or bool(is_baseline)
        self._check_theorem(byzantine, f, chosen, options, steps, is_beyond=is_beyond)
        values: dict[str, Any] = {
            **self.model_dump(),
            **{name: value or None for name, value in shared.items() if isinstance(value, bool)},  # keeps earlier keys
            "balance": shared["balance"],  # False is a choice, since a task may balance by default.
            "options": options,
            "attack": attack if byzantine else (),
            "schedule": self.schedule or (RUSHING_SCHEDULE if byzantine else "random"),
            "byzantine": byzantine,
            "f": f,
            "beyond_the_bound": is_beyond,
            "server": self.server or None,  # keeps earlier keys
            "rule": None if self.rule is None else _canonical_rule(self.rule),
            "steps": steps,
            "data_dir": None if self.data_dir is None else Path(self.data_dir).resolve(),
            "evaluate_every": self.evaluate_every or max(1, steps // CURVE_POINTS),
        }
        if script:
            values |= {"task": Path(script_file(script) or "").name, "script": script, "steps": chosen.steps or 0}
        return Trial(**values)

    def _command(self) -> tuple[str, ...]:
        """Returns the words of the script's command, or none for a task."""
        if self.script is None:
            if self.setting is not None:
                raise ConfigError(
                    f"setting.{min(self.setting)}: only a script reads it",
                    remedy='add script = "python train.py", or remove it',
                    code="experiment.setting-without-script",
                )
            return ()
        try:
            words = tuple(shlex.split(self.script))
        except ValueError:
            words = ()
        if script_file(words) is None:  # Without its file, a changed script would get the results of the earlier one.
            raise ConfigError(
                f"script = {self.script!r}: it is no command with a Python file",
                remedy='write it as in a shell, such as "python train.py"',
                code="experiment.script-without-file",
            )
        if self.server or self.beyond_the_bound or WORST in _items_of(self.attack):
            raise ConfigError(
                f"script: real nodes run it, and they have no server, no beyond_the_bound and no attack {WORST}",
                remedy="remove that setting, or give a task in place of the script",
                code="experiment.script-not-simulated",
            )
        return words

    @property
    def _named_attacks(self) -> list[str]:
        """Returns the attacks without the one that a search has yet to find."""
        return [name for name in _items_of(self.attack) if name != WORST]

    @property
    def _averages(self) -> bool:
        """Returns whether the rule is the plain mean, which is the undefended baseline of an experiment."""
        return self.recipe == "dsgd" if self.rule is None else rules.find(self.rule).name == "mean"

    def _tolerated(self) -> int:
        """Returns f. The plain mean waits for all nodes, unless the file asks for a run beyond its bound."""
        if self.f is not None:
            return self.f
        waits_for_all = self._averages and self.recipe != "consensus" and not self.beyond_the_bound
        return 0 if self.recipe == "dsgd" or waits_for_all else self.byzantine

    def _check_theorem(
        self,
        byzantine: int,
        f: int,
        chosen: declaration.Choices,
        options: Mapping[str, object],
        steps: int,
        *,
        is_beyond: bool,
    ) -> None:
        """Refuse settings before other trials run for hours."""
        remedy = "or set beyond_the_bound = true, to see it break"
        if byzantine > f and not is_beyond:
            raise ConfigError(
                f"byzantine = {byzantine}: more than f={f}",
                remedy=f"choose fewer, or raise f, {remedy}",
                code="option.byzantine-above-f",
            )
        choice = (self.recipe, self.nodes, f, chosen.broadcast, self.rule, chosen.sub_rounds, tuple(options.items()))
        recipe = _check_recipe(*choice, guarded=False)
        recipe.gradient_steps(steps)
        if self.server:
            require_server_rule(
                recipe, Committee(self.nodes, f), byzantine, self._named_attacks, late=chosen.redundancy or 0
            )
        elif not is_beyond:
            try:
                with naming_alternatives(chosen, self.nodes, f, 'write {} = "{}"'):
                    _check_recipe(*choice, guarded=True)
            except ConfigError as error:
                raise error.reworded(error.text, f"{error.remedy}, {remedy}") from error

    def _check_names(self, attack: Sequence[str], chosen: declaration.Choices) -> None:
        for key, name, known in (
            ("recipe", self.recipe, RECIPES),
            ("broadcast", chosen.broadcast, BROADCASTS),
            ("schedule", self.schedule, _SCHEDULES),
        ):
            if name is not None:
                require_known(key, name, known)
        named = [name for name in attack if name not in ("twins", WORST)]
        check_attacks(named)
        backdoor_among(named)  # raises if there are several
        stated = is_code_reference(self.task) and would_state_sizes(chosen, self._tolerated(), own_task=True)
        has = {"masks": chosen.secure_aggregation, "shared_noise": chosen.shared_noise, "gradient_weighting": stated}
        require_targets(named, self.recipe, leave_one_out=False, newton=False, **has)


def _items_of(attack: str) -> tuple[str, ...]:
    items = () if attack == NO_ATTACK else (name.strip() for name in attack.split(","))
    return tuple(WORST if name.lower() == WORST else name for name in items)


def _canonical_rule(text: str) -> str:
    """The name that all aliases of a rule share. Code keeps its place, because other processes run the trial."""
    rule = rules.find(text)
    return text if is_code_reference(text) else rule.name


@cache
def _check_recipe(
    recipe: str,
    nodes: int,
    f: int,
    broadcast: str | None,
    rule: str | None,
    sub_rounds: int | None,
    options: tuple[tuple[str, Any], ...],
    *,
    guarded: bool,
) -> Recipe:
    """Build the recipe, and check its theorem if guarded. Cached, because every seed asks again."""
    return build_recipe(recipe, Committee(nodes, f), broadcast, rule, sub_rounds, guarded=guarded, **dict(options))


class Plot(Settings):
    """Axes of the heat map; by default the first two keys of the grid that vary, without the seed.

    Args:
        rows: the key of the rows.
        columns: the key of the columns.
    """

    rows: str | None = Field(None, description="name a key of [grid]")
    columns: str | None = Field(None, description="name another key of [grid]")


class SearchSettings(Settings):
    """The search for the attack `worst`. It runs once for each cell that has this attack.

    Args:
        budget: after the built-in attacks, and some known choices of `aimed`, the search tries so many generations of
            three new ones. These are random, or changes of the worst so far.
        seeds: each attack of the search trains once for each of these. No cell may have one of them.
    """

    budget: Annotated[int, Field(ge=12, le=10_000)] = Field(60, description="choose from 12 to 10,000 generations")
    seeds: Annotated[tuple[Annotated[int, Field(ge=0, lt=2**63)], ...], Field(strict=False, min_length=1)] = Field(
        (SEARCH_SEED, SEARCH_SEED + 1), description="write a list of integers from 0"
    )


class ExperimentFile(Settings):
    """The tables of an experiment file.

    Args:
        name: of the experiment; results go to runs/NAME by default.
        base: settings of every trial.
        grid: a list of values for each key that varies; the experiment runs all combinations.
        also: further cells: the base with these settings.
        reference: the base with these settings, to which the cells are compared. Its key `same` lists keys whose values
            follow the compared cell.
        plot: axes of the heat map.
        search: the budget and the seeds of the search for the attack `worst`.
        claim: the criteria by which `scripts/bench papers` judges the results. The trials do not depend on it.
    """

    name: Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9-]{0,62}$")] = Field(
        description="use lower-case letters, digits and hyphens, at most 63"
    )
    base: dict[str, object] = Field({}, description="write a table of settings")
    grid: dict[str, object] = Field({}, description="write a table of lists")
    also: Annotated[tuple[dict[str, object], ...], Field(strict=False)] = Field((), description="write [[also]] tables")
    reference: dict[str, object] | None = Field(None, description="write a table of settings")
    plot: Plot = Plot()
    search: SearchSettings = SearchSettings()
    claim: dict[str, object] = Field({}, description="write a table, as in the files of examples/papers")


@dataclass(frozen=True, slots=True)
class Cell:
    """One combination of all settings but the seed.

    Args:
        kind: its table in the file: "grid", "also" or "reference".
        choices: key of the grid → this cell's value, as text.
        extra: the same for settings of an `[[also]]` or `[reference]` table.
        trials: seed → trial.
        baselines: seed → trial of the reference; empty without a reference.
    """

    kind: str
    choices: Mapping[str, str]
    extra: Mapping[str, str]
    trials: Mapping[int, Trial]
    baselines: Mapping[int, Trial]

    @property
    def label(self) -> str:
        settings = self.choices if self.kind == "grid" else self.extra
        return ", ".join(f"{shown(key)} {value}" for key, value in settings.items()) or self.kind


@dataclass(frozen=True, slots=True)
class Experiment:
    """The cells of a file.

    Args:
        name: of the experiment.
        setting: the settings that all cells of the grid share, as text.
        cells: of the grid, of `[[also]]` tables, then of the reference.
        rows, columns: keys of the heat map's axes; None if fewer keys vary.
        search: applies to the trials that have the attack `WORST`.
    """

    name: str
    setting: str
    cells: tuple[Cell, ...]
    rows: str | None
    columns: str | None
    search: SearchSettings = field(default_factory=SearchSettings)

    @property
    def trials(self) -> list[Trial]:
        """All trials, each once, in the order of cells and seeds."""
        return list({key_of(trial): trial for cell in self.cells for trial in cell.trials.values()}.values())


def canonical(trial: Trial) -> dict[str, object]:
    """The trial's settings for JSON, without the folder of its data."""
    return {name: value for name, value in asdict(trial).items() if value is not None and name != "data_dir"}


def key_of(trial: Trial) -> str:
    """32 hexadecimal digits that identify what was run: the hash of the trial's canonical JSON and its provenance."""
    text = json.dumps([canonical(trial), provenance(trial)], sort_keys=True, separators=(",", ":"))
    return blake2b(text.encode(), digest_size=16).hexdigest()


def read(file: Path, overrides: Mapping[str, object] | None = None) -> Experiment:
    """Read an experiment file. `overrides` replace settings of `[base]`, such as the data folder.

    Raises:
        ConfigError: with file, key, value, reason and remedy.
    """
    tables = check(ExperimentFile, SETTINGS.content(read_toml(file, "name an experiment file"), file), file)
    try:
        return _Reader(file, tables, dict(overrides or {})).experiment()
    except Refusal as refusal:
        raise with_keys(refusal, file) from refusal
    except ConfigError as error:
        raise error.reworded(f"{file}: {error.text.removeprefix(f'{file}: ')}") from error


def shown(value: object) -> str:
    """A key or value as text."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        return f"{value:g}"
    return str(value).removeprefix(f"{_OPTIONS}.")


class _Reader:
    """Builds the cells of one file."""

    def __init__(self, file: Path, tables: ExperimentFile, overrides: Choices) -> None:
        self._file = file
        self._tables = tables
        self._base = _flat(tables.base) | overrides
        if twice := [key for key in overrides if key in tables.grid]:
            raise ConfigError(
                f"grid.{twice[0]}: an option of the command sets it as well",
                remedy="remove it from the file, or leave out that option",
                code="experiment.key-in-base-and-grid",
            )
        self._grid = _lists(_flat(tables.grid), self._base)
        self._seeds = self._grid.pop(_SEED, [self._base.get(_SEED, 0)])
        self._reference = None if tables.reference is None else _flat(tables.reference)
        self._same = [] if self._reference is None else self._shared_keys(self._reference)

    def experiment(self) -> Experiment:
        count = prod(map(len, self._grid.values())) * len(self._seeds)
        if count > TRIALS_MAX:
            raise ConfigError(
                f"[grid] has {count:,} trials, more than the limit of {TRIALS_MAX:,}",
                remedy="shorten its lists",
                code="experiment.too-many-trials",
            )
        grid = (dict(zip(self._grid, values, strict=True)) for values in product(*self._grid.values()))
        cells = [self._cell("grid", own) for own in grid]
        cells += [self._cell("also", _flat(table)) for table in self._tables.also]
        if self._reference is not None:
            lists = (self._grid[key] for key in self._same)
            for values in product(*lists):
                cells.append(self._cell("reference", self._reference | dict(zip(self._same, values, strict=True))))
        self._check_search([trial for cell in cells for trial in cell.trials.values() if WORST in trial.attack])
        return Experiment(self._tables.name, self._setting(cells), tuple(cells), *self._axes(), self._tables.search)

    def _check_search(self, searched: Sequence[Trial]) -> None:
        others = [self._base, *self._tables.also, self._reference or {}]
        attacks = [*self._grid.get("attack", ()), *(table.get("attack") for table in others)]
        is_wanted = "search" in self._tables.model_fields_set or any(WORST in _items_of(str(one)) for one in attacks)
        if is_wanted and not searched:
            raise ConfigError(
                "the search for the worst attack has no cell with this attack and with Byzantine nodes",
                remedy=f'write attack = "{WORST}", and byzantine = 1 or more',
                code="experiment.search-unused",
            )
        if shared := sorted({trial.seed for trial in searched}.intersection(self._tables.search.seeds)):
            raise ConfigError(
                f"search.seeds: a cell has the seed {shared[0]}, too, so the search would overstate its harm",
                remedy="choose other seeds for the search",
                code="experiment.search-shares-seed",
            )

    def _cell(self, kind: str, own: Choices) -> Cell:
        settings = self._base | own
        seeds = [own[_SEED]] if _SEED in own else self._seeds
        trials = {seed: self._trial(settings | {_SEED: seed}) for seed in seeds}
        baselines = {}
        if self._reference is not None:
            shared = {key: settings[key] for key in self._same if key in settings}
            reference = self._base | self._reference | shared
            baselines = {seed: self._trial(reference | {_SEED: seed}) for seed in seeds}
        extra = {} if kind == "grid" else {key: shown(value) for key, value in own.items()}
        if kind != "grid":
            own = {key: _effective(key, next(iter(trials.values()))) for key in self._grid}
        return Cell(kind, {key: shown(own[key]) for key in self._grid}, extra, trials, baselines)

    def _shared_keys(self, reference: Choices) -> list[str]:
        """Remove the key `same` from the reference, and return its value."""
        if _SEED in reference:
            raise ConfigError(
                "reference.seed: the reference runs with the seeds of the cells",
                remedy="remove it",
                code="experiment.reference-has-seed",
            )
        same = reference.pop("same", [])
        if not isinstance(same, list) or not all(isinstance(key, str) for key in same):
            raise ConfigError(
                f"reference.same = {same!r}: it is no list of keys",
                remedy="write for example same = ['alpha']",
                code="experiment.same-not-a-list",
            )
        for key in same:
            if key not in self._grid:
                raise ConfigError(
                    f"reference.same = {same!r}: {key} is no key of [grid]",
                    remedy=self._remedy,
                    code="experiment.not-a-grid-key",
                )
        return list(same)

    @property
    def _remedy(self) -> str:
        """What to do about a key that is not in the grid."""
        return f"choose from {', '.join(self._grid)}" if self._grid else "leave it out, because [grid] is empty"

    def _axes(self) -> tuple[str | None, str | None]:
        """The keys of rows and columns: the file's, else keys that vary, else other keys."""
        by_name = {shown(key): key for key in self._grid} | {key: key for key in self._grid}
        chosen: dict[str, str] = {}
        for axis, name in (("rows", self._tables.plot.rows), ("columns", self._tables.plot.columns)):
            if name is None:
                continue
            if name not in by_name:
                raise ConfigError(
                    f"plot.{axis} = {name!r}: it is no key of [grid]",
                    remedy=self._remedy,
                    code="experiment.not-a-grid-key",
                )
            if by_name[name] in chosen.values():
                raise ConfigError(
                    f"plot.{axis} = {name!r}: it is the same as plot.rows",
                    remedy="choose another key",
                    code="experiment.same-axes",
                )
            chosen[axis] = by_name[name]
        free = sorted(
            (key for key in self._grid if key not in chosen.values()), key=lambda key: len(self._grid[key]) < 2
        )
        for axis in ("rows", "columns"):
            if axis not in chosen and free:
                chosen[axis] = free.pop(0)
        return chosen.get("rows"), chosen.get("columns")

    def _setting(self, cells: Sequence[Cell]) -> str:
        trial, *others = (one for cell in cells if cell.kind == "grid" for one in cell.trials.values())
        values = {key: _effective(key, trial) for key in _SETTING if key not in self._grid}
        if any(other.f != trial.f for other in others):  # the plain mean has its own
            values.pop("f", None)
        if "byzantine" in values:
            values["byzantine"] = self._base.get("byzantine", 0)  # the first cell may have no attack
        parts = [_SETTING[key].format(shown(value)) for key, value in values.items() if value != OMITTED]
        parts += ["one trusted server"] if all(one.server for one in (trial, *others)) else []
        return ", ".join([*parts, f"{len(self._seeds)} seed{'s' if len(self._seeds) > 1 else ''}"])

    def _trial(self, settings: Choices) -> Trial:
        table: dict[str, Any] = {}
        for key, value in settings.items():
            if value == OMITTED:
                continue
            if key in OPTIONS and OPTIONS[key].section != "recipe" and key not in TrialSettings.model_fields:
                raise ConfigError(
                    f"{key}: the trials of an experiment cannot have this setting",
                    remedy=f"remove it, or run `p2pnode testnet` with {OPTIONS[key].flag}",
                    code="experiment.setting-not-simulated",
                )
            name, _, inner = key.partition(".")
            if name in _TABLES and inner and isinstance(table.setdefault(name, {}), dict):
                table[name][inner] = value
            else:
                table[key] = value
        has_list = any(isinstance(value, list) for value in self._base.values())
        remedy = "write one value for each key of [base], and move a list to [grid] to try each" if has_list else None
        return check(TrialSettings, table, self._file, remedy).trial()


def _effective(key: str, trial: Trial) -> object:
    """The trial's value of a key that its table may omit."""
    if key == "attack":
        return ",".join(trial.attack) or NO_ATTACK
    if key == "server":
        return bool(trial.server)
    if key == "script" and trial.script:
        return shlex.join(trial.script)
    name, _, inner = key.partition(".")
    value = (getattr(trial, name) or {}).get(inner) if inner else getattr(trial, key)
    return OMITTED if value is None or (key == "steps" and not value) else value


def _flat(table: Mapping[str, object]) -> Choices:
    """The table with keys such as `options.gather` in place of the tables `options` and `setting`."""
    flat: Choices = {}
    for key, value in table.items():
        if key in _TABLES and isinstance(value, dict):
            flat |= {f"{key}.{name}": inner for name, inner in value.items()}
        else:
            flat[key] = value
    return flat


def _lists(grid: Choices, base: Choices) -> dict[str, list[Any]]:
    """The grid, checked: each key has a list of different values, and is not in the base."""
    for key, values in grid.items():
        where = f"grid.{key} = {values!r}"
        if not isinstance(values, list) or not values:
            raise ConfigError(
                f"{where}: it is no list of values",
                remedy="write a list, or move it to [base]",
                code="experiment.values-not-a-list",
            )
        if len({repr(value) for value in values}) < len(values):
            raise ConfigError(
                f"{where}: the list repeats a value", remedy="remove one of them", code="experiment.repeated-value"
            )
        if key in base:
            raise ConfigError(
                f"{where}: it is in [base] as well",
                remedy="keep it in one of the two",
                code="experiment.key-in-base-and-grid",
            )
    return grid
