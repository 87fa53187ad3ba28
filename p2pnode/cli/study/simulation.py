"""`simulate`: whole networks in one process, at virtual time."""

import time
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli import options, tables
from p2pnode.cli.console import answer, people, print_result
from p2pnode.cli.draft import balance_options
from p2pnode.cli.draft.genesis_options import Exchange, data_folder, flatten_options
from p2pnode.cli.options import names
from p2pnode.config.recipe import BROADCASTS
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.config.secure_aggregation import resolve_collusion
from p2pnode.errors import EXIT_FAILED, ConfigError
from p2pnode.protocols.committee import MEMBERS_MAX
from p2pnode.protocols.committee import Committee as Members
from p2pnode.testbed.simulation.schedules import SCHEDULES, TIMELY_SCHEDULE
from p2pnode.user_code import is_code_reference

if TYPE_CHECKING:
    from p2pnode.testbed.simulation.sweep import Sweep

commands = typer.Typer()


@dataclass(frozen=True)
class Committee:
    """The simulated network."""

    nodes: Annotated[int, typer.Option(min=1, help="Number of nodes.")] = 4
    byzantine: Annotated[int, typer.Option(min=0, help="Number of Byzantine nodes among them.")] = 1
    f: Annotated[
        int | None, typer.Option("--f", min=0, help="Nodes that may be Byzantine or offline; default: --byzantine")
    ] = None
    recipe: Annotated[
        str, typer.Option(help=f"A recipe ({', '.join(RECIPES)}), or one broadcast alone: {', '.join(BROADCASTS)}.")
    ] = "jungle-rb"


@dataclass(frozen=True)
class Runs:
    """What happens in each run."""

    attack: Annotated[
        str, typer.Option(help="Attacks of the Byzantine nodes, as in `testnet`; twins; or all, one per run.")
    ] = "all"
    schedule: Annotated[
        str,
        typer.Option(
            help=f"Behaviour of the network: {', '.join(SCHEDULES)}; {TIMELY_SCHEDULE} for consensus; "
            "or all, one per run."
        ),
    ] = "all"
    colluders: Annotated[
        str | None,
        typer.Option(
            help="Places of the Byzantine nodes among the members: adjacent, spread, random; or all, one per run. "
            "Default: all for consensus without --train, else adjacent."
        ),
    ] = None
    parameters: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=10**9,
            help="For consensus: the model size that transfers and timers assume. It costs no CPU time. "
            "Default: one of several per run.",
        ),
    ] = None
    change: Annotated[
        str | None,
        typer.Option(
            help="For consensus: the members change after about 17 rounds, and then take --steps more: join, leave, "
            "replace, expel, raise-f, lower-f; or all that the network allows, one per run."
        ),
    ] = None
    seeds: Annotated[int, typer.Option(min=1, help="Number of runs.")] = 100
    first_seed: Annotated[int, typer.Option(min=0, help="Seed of the first run.")] = 0
    steps: Annotated[int, typer.Option(min=1, help="Learning steps per run.")] = 2
    real_signatures: Annotated[bool, typer.Option("--real-signatures", help="Compute Ed25519 signatures; slower.")] = (
        False
    )
    beyond_the_bound: Annotated[
        bool, typer.Option("--beyond-the-bound", help="Allow more Byzantine nodes than the theorems cover.")
    ] = False


@dataclass(frozen=True)
class Training:
    """How models are trained."""

    train: Annotated[bool, typer.Option("--train", help="Train real models instead of small random vectors.")] = False
    task: options.Task = "digits"
    data_dir: options.DataDir = None
    alpha: options.Alpha = None
    local_batch: options.LocalBatch = None
    momentum: options.Momentum = None
    lr: options.Lr = None
    lr_decay_every: options.LrDecayEvery = None
    clip: options.Clip = None
    clip_samples: options.ClipSamples = None
    privacy: options.Privacy = None
    delta: options.Delta = None
    device: Annotated[str, typer.Option(help="Device for training: cpu, cuda, cuda:INDEX or auto.")] = "cpu"
    balance: balance_options.Balance = False
    keep_best: options.KeepBest = False


@commands.command()
@flatten_options
def simulate(
    *,
    committee: Committee,
    exchange: Exchange,
    runs: Runs,
    training: Training,
    show: Annotated[bool, typer.Option("--show", help="Draw the end of the first run as a diagram.")] = False,
    as_json: options.AsJson = False,
) -> None:
    """Simulate networks under attack, and check every guarantee after every message.

    The same seed gives the same run on any machine. If a guarantee fails, the
    exit code is 1, and the command to repeat that run is printed.

    Examples:

      p2pnode simulate

      p2pnode simulate --nodes 13 --byzantine 3 --attack equivocate --seeds 20

      p2pnode simulate --recipe reliable --byzantine 2 --f 1 --beyond-the-bound

      p2pnode simulate --recipe consensus --nodes 5 --change all --seeds 20

      p2pnode simulate --recipe signed-echo --attack twins --seeds 1 --show

      p2pnode simulate --train --recipe monna --nodes 6 --attack alie --schedule random --seeds 1 --steps 200
    """
    sweep = _sweep(committee, exchange, runs, training).checked()
    _simulate(sweep, range(runs.first_seed, runs.first_seed + runs.seeds), show=show, as_json=as_json)


def _sweep(committee: Committee, exchange: Exchange, runs: Runs, training: Training) -> "Sweep":
    from p2pnode.testbed.simulation.rounds.changes import CHANGES, possible_changes
    from p2pnode.testbed.simulation.scenario import ADJACENT, training_settings
    from p2pnode.testbed.simulation.sweep import (
        ALL,
        ATTACKS_IN_TURN,
        MASK_ATTACKS_IN_TURN,
        PARAMETERS_IN_TURN,
        PLACEMENTS_IN_TURN,
        ROUND_ATTACKS_IN_TURN,
        ROUND_SCHEDULES_IN_TURN,
        Sweep,
    )

    settings = asdict(training) | {"balance": training.balance or None, "keep_best": training.keep_best or None}
    train, task, data_dir, device = (settings.pop(name) for name in ("train", "task", "data_dir", "device"))
    unused = [name.replace("_", "-") for name, value in settings.items() if value is not None]
    if unused and not train:
        raise ConfigError(f"--{unused[0]}: no model is trained. Remedy: add --train, or leave it out")
    del settings["keep_best"]
    if train:
        data_folder(task, data_dir)
    recipe_options = asdict(exchange)
    rule, broadcast, sub_rounds = (recipe_options.pop(name) for name in ("rule", "broadcast", "sub_rounds"))
    rounds = committee.recipe == "consensus"
    in_turn = ROUND_ATTACKS_IN_TURN if rounds else ATTACKS_IN_TURN
    in_turn = MASK_ATTACKS_IN_TURN if rounds and exchange.secure_aggregation else in_turn
    schedules = ROUND_SCHEDULES_IN_TURN if rounds else tuple(SCHEDULES)
    placement = runs.colluders or (ALL if rounds and not train else ADJACENT)
    sizes = PARAMETERS_IN_TURN if rounds and not train else (0,)
    f = committee.byzantine if committee.f is None else committee.f
    changes: tuple[str, ...] = () if runs.change is None else (runs.change,)
    if runs.change == ALL and f < committee.nodes <= MEMBERS_MAX:
        t = resolve_collusion(Members(committee.nodes, f), exchange.secure_aggregation, exchange.collusion)
        changes = possible_changes(committee.nodes, committee.byzantine, f, t) or tuple(
            CHANGES
        )  # `checked` says why not
    if changes:
        in_turn = tuple(attacks for attacks in in_turn if "twins" not in attacks)
    return Sweep(
        committee.nodes,
        committee.byzantine,
        f,
        committee.recipe,
        in_turn if runs.attack == ALL else (names(runs.attack),),
        schedules if runs.schedule == ALL else (runs.schedule,),
        runs.steps,
        broadcast,
        rule,
        sub_rounds,
        training_settings(task, committee.recipe, runs.steps, **settings).for_new_network(committee.recipe, f)
        if train
        else None,
        task if is_code_reference(task) else None,
        data_dir,
        device,
        runs.real_signatures,
        runs.beyond_the_bound,
        tuple((name, value) for name, value in recipe_options.items() if value is not None and value is not False),
        PLACEMENTS_IN_TURN if placement == ALL else (placement,),
        sizes if runs.parameters is None else (runs.parameters,),
        changes,
        keep_best=training.keep_best,
    )


def _simulate(sweep: "Sweep", seeds: range, *, show: bool, as_json: bool) -> None:
    from p2pnode.testbed.simulation.sweep import draw, run_all, summary

    began = time.monotonic()
    unit, each = ("runs", 1) if sweep.train is None else ("steps", sweep.steps)
    with tables.Bar(people, len(seeds) * each, quiet=as_json, unit=unit) as bar:
        stepped = None if sweep.train is None else bar.advance
        tally = run_all(sweep, seeds, lambda so_far: bar.show(so_far.runs * each, len(so_far.broken)), stepped)
    result = summary(sweep, tally, began)
    print_result(result, tables.simulation, as_json=as_json)
    lines = tables.violations(result)
    if (show or tally.broken) and not as_json:
        seed = tally.broken[0].seed if tally.broken else seeds[0]
        lines.append(f"\nend of the run with seed {seed}:\n{draw(sweep, seed)}")
    if lines and not as_json:
        answer.print("\n".join(lines), markup=False, highlight=False, soft_wrap=True)
    if tally.broken:
        raise typer.Exit(EXIT_FAILED)
