"""`simulate`: whole networks in one process, at virtual time."""

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pnode.cli import options
from p2pnode.cli.console import answer, people, print_notes, print_result
from p2pnode.cli.draft.data_options import refuse_unread_pictures
from p2pnode.cli.draft.drafting import data_folder, draft_network
from p2pnode.cli.flags import Only, Repeated, flatten_options
from p2pnode.cli.options import names
from p2pnode.cli.rendering import results
from p2pnode.cli.rendering.progress import Bar
from p2pnode.config.alternatives import naming_alternatives
from p2pnode.config.secure_aggregation import resolve_collusion
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.settings.table import OPTIONS, SCHEDULE, needs_rounds
from p2pnode.errors import EXIT_FAILED, ConfigError
from p2pnode.extensions.user_code import is_code_reference
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.committee import MEMBERS_MAX
from p2pnode.protocols.committee import Committee as Members
from p2pnode.testbed.batches import batch_note
from p2pnode.testbed.simulation.schedules import RUSHING_SCHEDULE, SCHEDULES, TIMELY_SCHEDULE
from p2pnode.training.tasks.default_balance import balances_by_default

if TYPE_CHECKING:
    from p2pnode.testbed.simulation.sweep import Sweep

RECIPE = "jungle-rb"

SIMULATED = Only(lambda setting: setting.simulated, "the simulator does not model it")

commands = typer.Typer()


@dataclass(frozen=True)
class SimulatedNodes:
    """The simulated network."""

    nodes: Annotated[int, typer.Option(min=1, help="Number of nodes.")] = 4
    byzantine: Annotated[int, typer.Option(min=0, help="Number of Byzantine nodes among them.")] = 1
    f: Annotated[
        int | None, typer.Option("--f", min=0, help="Nodes that may be Byzantine or offline; default: --byzantine")
    ] = None
    recipe: Annotated[
        str | None,
        typer.Option(
            help=f"A recipe of `p2pnode list recipes`, or one broadcast alone: {', '.join(BROADCASTS)}. Default: "
            f"{RECIPE}; consensus for options that need its rounds."
        ),
    ] = None


@dataclass(frozen=True)
class Runs:
    """What happens in each run."""

    attack: Annotated[
        str,
        typer.Option(
            help="Attacks of the Byzantine nodes, as in `testnet`; twins; restored, where one of them is an honest "
            "node that goes back to a backup; or all, one per run. Default: all."
        ),
        Repeated(),
    ] = "all"
    schedule: Annotated[
        str,
        typer.Option(
            help=f"Behaviour of the network: {', '.join(SCHEDULES)}; {TIMELY_SCHEDULE} for consensus; "
            f"or all, one per run. In {RUSHING_SCHEDULE}, which all leaves out, attackers are never late."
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
            help="For consensus: the network changes early or at the end of a run, and takes up to about --steps "
            "more rounds: join, leave, expel, lower-f, replace, raise-f, move, fewer-steps, more-steps, batch, rate; "
            "or all that the network allows, one per run."
        ),
    ] = None
    seeds: Annotated[int, typer.Option(min=1, help="Number of runs.")] = 100
    first_seed: Annotated[int, typer.Option(min=0, help="Seed of the first run.")] = 0
    steps: Annotated[int, typer.Option(min=1, help="Learning steps per run.")] = 2
    train: Annotated[bool, typer.Option("--train", help="Train real models instead of small random vectors.")] = False
    device: Annotated[
        str, typer.Option(help="Device for training: auto, cpu, or a GPU such as cuda:1, xpu or mps.")
    ] = "cpu"
    real_signatures: Annotated[bool, typer.Option("--real-signatures", help="Compute Ed25519 signatures; slower.")] = (
        False
    )
    beyond_the_bound: Annotated[
        bool, typer.Option("--beyond-the-bound", help="Allow more Byzantine nodes than the theorems cover.")
    ] = False


@commands.command()
@flatten_options
def simulate(
    *,
    committee: SimulatedNodes,
    chosen: Annotated[Choices, SIMULATED],
    runs: Runs,
    show: Annotated[bool, typer.Option("--show", help="Draw the end of the first run as a diagram.")] = False,
    as_json: options.AsJson = False,
) -> None:
    """Simulate networks under attack, and check every guarantee after every message.

    The same seed gives the same run on any machine, or with --train on one. If a
    guarantee fails, the exit code is 1, and a command to repeat it is printed.

    Examples:

      p2pnode simulate

      p2pnode simulate --nodes 13 --byzantine 3 --attack equivocate --seeds 20

      p2pnode simulate --recipe reliable --byzantine 2 --f 1 --beyond-the-bound

      p2pnode simulate --recipe consensus --nodes 5 --change all --seeds 20

      p2pnode simulate --recipe signed-echo --attack twins --seeds 1 --show

      p2pnode simulate --train --recipe monna --nodes 6 --attack alie \\
        --schedule random --seeds 1 --steps 200
    """
    sweep = _sweep(committee, chosen, runs)
    with naming_alternatives(chosen | {"recipe": sweep.recipe}, sweep.nodes, sweep.f):
        sweep = sweep.checked()
    _simulate(sweep, range(runs.first_seed, runs.first_seed + runs.seeds), show=show, as_json=as_json)


def _sweep(committee: SimulatedNodes, chosen: Choices, runs: Runs) -> Sweep:
    from p2pnode.testbed.simulation.rounds.proposals import CHANGES, possible_changes
    from p2pnode.testbed.simulation.scenario import ADJACENT, TWINS, training_settings
    from p2pnode.testbed.simulation.sweep import (
        ALL,
        ATTACKS_IN_TURN,
        MASK_ATTACKS_IN_TURN,
        NOISE_ATTACKS_IN_TURN,
        NOISE_PARAMETERS_IN_TURN,
        PARAMETERS_IN_TURN,
        PLACEMENTS_IN_TURN,
        ROUND_ATTACKS_IN_TURN,
        ROUND_SCHEDULES_IN_TURN,
        Sweep,
    )

    train, recipe = runs.train, committee.recipe or ("consensus" if needs_rounds(chosen) else RECIPE)
    used = [entry for entry in OPTIONS.values() if entry.in_use(chosen)]
    if not train and (
        idle := [one.flag for one in used if one.section != "recipe"] + ["--device"] * (runs.device != "cpu")
    ):
        raise ConfigError(
            f"{idle[0]}: no model is trained", remedy="add --train, or leave it out", code="simulation.needs-training"
        )
    if train:
        data_folder(chosen.task, chosen.data_dir)
        refuse_unread_pictures(chosen)
    simulated = [one for one in OPTIONS.values() if one.section == "training" and one.setting.simulated]
    settings = {one.name: chosen[one.name] for one in simulated if one.name != "task" and chosen[one.name] != one.open}
    if train and chosen.shared_noise:
        settings |= _shared_schedule(chosen | {"recipe": recipe, "steps": runs.steps}, committee)
    recipe_options = {one.name: chosen[one.name] for one in OPTIONS.values() if one.section == "recipe"}
    rule, broadcast, sub_rounds, _ = map(recipe_options.pop, ("rule", "broadcast", "sub_rounds", "recipe"))
    rounds = recipe == "consensus"
    in_turn = ROUND_ATTACKS_IN_TURN if rounds else ATTACKS_IN_TURN
    in_turn = MASK_ATTACKS_IN_TURN if rounds and chosen.secure_aggregation else in_turn
    in_turn = NOISE_ATTACKS_IN_TURN if rounds and chosen.shared_noise else in_turn
    schedules = ROUND_SCHEDULES_IN_TURN if rounds else tuple(SCHEDULES)
    placement = runs.colluders or (ALL if rounds and not train else ADJACENT)
    nominal = NOISE_PARAMETERS_IN_TURN if chosen.shared_noise else PARAMETERS_IN_TURN
    sizes = nominal if rounds and not train else (0,)
    f = committee.byzantine if committee.f is None else committee.f
    if train and balances_by_default(chosen | {"recipe": recipe}, f, simulated=True):
        settings["balance"] = True
    changes: tuple[str, ...] = () if runs.change is None else (runs.change,)
    if runs.change == ALL and f < committee.nodes <= MEMBERS_MAX:
        t = resolve_collusion(Members(committee.nodes, f), chosen.secure_aggregation, chosen.collusion)
        possible = possible_changes(committee.nodes, committee.byzantine, f, t, shared_noise=chosen.shared_noise)
        changes = possible or tuple(CHANGES)  # `checked` says why not
    if changes:
        in_turn = tuple(attacks for attacks in in_turn if TWINS not in attacks)
    training = training_settings(chosen.task, recipe, runs.steps, chosen.local_steps, **settings) if train else None
    return Sweep(
        committee.nodes,
        committee.byzantine,
        f,
        recipe,
        in_turn if runs.attack == ALL else (names(runs.attack),),
        schedules if runs.schedule == ALL else (runs.schedule,),
        runs.steps,
        broadcast,
        rule,
        sub_rounds,
        training and training.for_new_network(recipe, f),
        chosen.task if is_code_reference(chosen.task) else None,
        chosen.data_dir,
        runs.device,
        runs.real_signatures,
        runs.beyond_the_bound,
        tuple((name, value) for name, value in recipe_options.items() if value is not OPTIONS[name].open),
        PLACEMENTS_IN_TURN if placement == ALL else (placement,),
        sizes if runs.parameters is None else (runs.parameters,),
        changes,
        keep_best=chosen.keep_best,
        fits_batch="local_batch" not in settings,
    )


def _shared_schedule(chosen: Choices, committee: SimulatedNodes) -> dict[str, Any]:
    """That of a new network with so many steps. A task has no usual schedule for shared noise."""
    f = committee.byzantine if committee.f is None else committee.f
    training = draft_network(chosen, f, sites=committee.nodes).values["training"]
    return {name: training[name] for name in (*SCHEDULE, "clip", "clip_samples", "noise_multiplier") if name != "steps"}


def _simulate(sweep: Sweep, seeds: range, *, show: bool, as_json: bool) -> None:
    from p2pnode.testbed.simulation.sweep import draw, run_all, summary

    began = time.monotonic()
    unit, each = ("runs", 1) if sweep.train is None else ("steps", sweep.steps)
    with Bar(people, len(seeds) * each, quiet=as_json, unit=unit) as bar:
        stepped = None if sweep.train is None else bar.advance
        tally = run_all(sweep, seeds, lambda so_far: bar.show(so_far.runs * each, len(so_far.broken)), stepped)
    if sweep.train is not None and tally.smaller_batches:
        print_notes(batch_note(sweep.train.local_batch, tally.smaller_batches, sweep.nodes))
    result = summary(sweep, tally, began)
    print_result(result, results.simulation, as_json=as_json)
    lines = results.violations(result)
    if tally.excused:
        lines.append(
            f"In {tally.excused:,} of {tally.runs:,} runs, a guarantee failed that the change had given up: more "
            "Byzantine nodes stayed than the new f tolerates, or too few members stayed to hand over the model. "
            "These runs ended there, and do not count as violations."
        )
    if (show or tally.broken) and not as_json:
        seed = tally.broken[0].seed if tally.broken else seeds[0]
        lines.append(f"\nend of the run with seed {seed}:\n{draw(sweep, seed)}")
    if lines and not as_json:
        answer.print("\n".join(lines), markup=False, highlight=False, soft_wrap=True)
    if tally.broken:
        raise typer.Exit(EXIT_FAILED)
