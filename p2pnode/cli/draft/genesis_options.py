"""The options that make a genesis, with defaults from the recipe and the task."""

import inspect
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, fields, is_dataclass
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pnode.aggregation import registry as rules
from p2pnode.cli import options
from p2pnode.cli.console import print_status
from p2pnode.cli.draft import balance_options
from p2pnode.cli.draft.data_options import DataPlan
from p2pnode.cli.draft.round_defaults import with_round_defaults
from p2pnode.config import scoring
from p2pnode.config.recipe import require_own_steps, require_preconditioner
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.errors import ConfigError
from p2pnode.training import registry
from p2pnode.user_code import is_code_reference

if TYPE_CHECKING:
    from p2pnode.node.runtime.task_setup import TaskSpec


@dataclass(frozen=True)
class Exchange:
    """How a step differs from its recipe."""

    rule: options.Rule = None
    broadcast: options.Broadcast = None
    sub_rounds: options.SubRounds = None
    gather: Annotated[str | None, typer.Option(help="Vectors to wait for: quorum (n−f) or all.")] = None
    redundancy: Annotated[int | None, typer.Option(help="Number of nodes not to wait for, at least f; default: f.")] = (
        None
    )
    local_steps: options.LocalSteps = None
    placement: Annotated[
        str | None, typer.Option(help="Momentum of the node's gradients (worker) or of agreed directions (update).")
    ] = None
    wire: options.Wire = None
    staleness: options.Staleness = None
    slices: options.Slices = None
    circle: options.Circle = None
    patience: options.Patience = None
    codec: options.Codec = None
    outer_lr: options.OuterLr = None
    outer_momentum: options.OuterMomentum = None
    overlap: options.Overlap = False
    secure_aggregation: options.SecureAggregation = False
    collusion: options.Collusion = None

    @property
    def needed_recipe(self) -> str | None:
        """The default recipe, if an option decides it."""
        return "consensus" if self.overlap or self.secure_aggregation else None


@dataclass(frozen=True)
class Learning:
    """What to learn, and how."""

    task: options.Task = "digits"
    data_dir: options.DataDir = None
    alpha: options.Alpha = None
    steps: options.Steps = None
    local_batch: options.LocalBatch = None
    momentum: options.Momentum = None
    lr: options.Lr = None
    lr_decay_every: options.LrDecayEvery = None
    clip: options.Clip = None
    clip_samples: options.ClipSamples = None
    privacy: options.Privacy = None
    delta: options.Delta = None
    average_samples: Annotated[
        float | None,
        typer.Option(
            help="Average samples of a node, to weight nodes by theirs. 0 counts all alike, as the default does "
            "except for unequal tables."
        ),
    ] = None
    proximal: Annotated[
        float | None, typer.Option(help="FedProx's μ, for several local steps on non-IID data; default: 0.")
    ] = None
    vectors: options.Vectors = "tls"
    expel: options.Expel = False
    certify: options.Certify = False
    seed: Annotated[int, typer.Option(help="Seed of the initial model, data split and batches.")] = 0
    start: Annotated[Path | None, typer.Option(help="Initial weights, a safetensors file; default: random.")] = None
    balance: balance_options.Balance = False
    class_shares: balance_options.ClassShares = None
    score_every: options.ScoreEvery = None
    keep_best: options.KeepBest = False
    stop_after: options.StopAfter = None


def flatten_options(command: Callable[..., None]) -> Callable[..., None]:
    """Replace each dataclass parameter of a command by its fields, one option each."""
    signature = inspect.signature(command)
    annotated: dict[str, Any] = {name: each.annotation for name, each in signature.parameters.items()}
    groups: dict[str, Any] = {name: each for name, each in annotated.items() if is_dataclass(each)}

    @wraps(command)
    def flattened(**given: object) -> None:
        for name, group in groups.items():
            given[name] = group(**{field.name: given.pop(field.name) for field in fields(group)})
        command(**given)

    parameters = [
        one.replace(kind=inspect.Parameter.KEYWORD_ONLY)
        for name, each in signature.parameters.items()
        for one in (inspect.signature(groups[name]).parameters.values() if name in groups else (each,))
    ]
    flattened.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return flattened


def genesis_values(
    f: int,
    recipe: str,
    exchange: Exchange,
    learning: Learning,
    spec: "TaskSpec | None" = None,
    data: DataPlan | None = None,
) -> dict[str, Any]:
    """The genesis values. Unset options come from the recipe or the task. Prints the recipe's note, if it has one."""
    named = RECIPES.get(recipe)
    if named is not None and named.note is not None:
        print_status("[yellow]note[/]", named.note)
    bounded = exchange.secure_aggregation
    if (
        named is not None
        and named.consensus
        and f
        and not bounded
        and rules.find(exchange.rule or named.rule).name == "mean"
    ):
        print_status("[yellow]note[/]", "the mean is no defence: nodes agree on one model, but one member can ruin it")
    data = data or DataPlan(recipe)
    defaults = data.defaults or (registry.find(learning.task) if spec is None else spec.defaults)
    exchanged = asdict(exchange)
    if exchange.rule is not None and is_code_reference(exchange.rule):
        exchanged["rule"] = rules.find(exchange.rule).name
    chosen = {name: getattr(learning, name) for name in ("steps", "local_batch", "momentum", "lr", "lr_decay_every")}
    if spec is not None and spec.own_optimiser:
        _check_own_optimiser(recipe, chosen, learning.task)
    if spec is not None and spec.personal is not None:
        require_own_steps(recipe, "personal")
    if named is not None and named.consensus:
        exchanged = with_round_defaults(exchanged, defaults.parameters, spec, data.schema)
    if named is not None and named.preconditioned:
        parameters, personal = (
            (defaults.parameters, None) if spec is None else (spec.model["parameters"], spec.personal)
        )
        require_preconditioner(parameters, personal, learning.clip_samples or learning.privacy)
    spreads = spec is not None and spec.planned and learning.steps is None and named is not None and named.consensus
    return {
        "seed": learning.seed,
        "f": f,
        "recipe": {"name": recipe, **exchanged},
        "vectors": learning.vectors,
        "expel": learning.expel,
        "certify": learning.certify,
        **{name: getattr(learning, name) for name in scoring.SETTINGS},
        **{name: getattr(learning, name) or value for name, value in (spec.scoring if spec else {}).items()},
        "training": {
            "task": defaults.name,
            "alpha": learning.alpha,
            **defaults.schedule(named, chosen),
            "clip": data.clip if learning.clip is None else learning.clip,
            "clip_samples": learning.clip_samples,
            "privacy": learning.privacy,
            "delta": learning.delta,
            "average_samples": data.average_samples(learning, f, exchange.rule, masked=exchange.secure_aggregation),
            "proximal": learning.proximal,
            **balance_options.balance_values(
                learning, spec, data, consensus=named is not None and bool(named.consensus)
            ),
            **({"loop_rounds": defaults.steps} if spreads else {}),
            "model": None if spec is None else spec.model,
            **({} if data.schema is None else {"data": data.schema.model_dump()}),
        },
    }


def _check_own_optimiser(recipe: str, chosen: Mapping[str, Any], task: str) -> None:
    require_own_steps(recipe, "optimiser")
    for name in ("momentum", "lr", "lr_decay_every"):
        if chosen[name] is not None:
            raise ConfigError(
                f"--{name.replace('_', '-')}: {task} has an optimiser of its own. Remedy: leave the option out, and "
                "change the function that the task names as optimiser"
            )


def task_spec_from_options(learning: Learning) -> "TaskSpec | None":
    """The description of a user's task or initial weights; None for a built-in task."""
    if not is_code_reference(learning.task):
        data_folder(learning.task, learning.data_dir)
        if learning.start is None:
            return None
    from p2pnode.node.runtime.task_setup import describe_task

    return describe_task(learning.task, learning.data_dir, learning.seed, learning.start)


def data_folder(task: str, data_dir: Path | None) -> str | None:
    """The absolute path of the data folder.

    Raises:
        ConfigError: if the task needs one.
    """
    if data_dir is None and not is_code_reference(task) and (found := registry.find(task)).needs_data_dir:
        raise ConfigError(f"--data-dir is missing: task {task} needs data files. Remedy: {found.remedy}")
    return None if data_dir is None else str(data_dir.resolve())
