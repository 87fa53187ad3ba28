"""Commands to prepare a network: `plan`, `list`."""

from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from p2pnode import compat
from p2pnode.cli import options, tables
from p2pnode.cli.console import print_result, print_status
from p2pnode.cli.draft import balance_options, scripts
from p2pnode.cli.draft.data_options import RecipeForData
from p2pnode.cli.draft.genesis_options import Exchange, Learning, data_folder, genesis_values, task_spec_from_options
from p2pnode.config.genesis import Genesis
from p2pnode.errors import ConfigError

LISTS = ("rules", "attacks", "recipes", "tasks")

_TIMED_STEPS = 5
"""Optimizer steps that a script takes for `plan`."""

commands = typer.Typer()


@commands.command(cls=scripts.TakesScript)
def plan(
    context: typer.Context,
    nodes: Annotated[int, typer.Option(min=1, help="Number of nodes.")] = 7,
    byzantine: Annotated[int, typer.Option(min=0, help="f, the nodes that may be Byzantine or offline.")] = 1,
    recipe: RecipeForData = None,
    rule: options.Rule = None,
    broadcast: options.Broadcast = None,
    sub_rounds: options.SubRounds = None,
    local_steps: options.LocalSteps = None,
    wire: options.Wire = None,
    staleness: options.Staleness = None,
    slices: options.Slices = None,
    circle: options.Circle = None,
    codec: options.Codec = None,
    outer_momentum: options.OuterMomentum = None,
    overlap: options.Overlap = False,
    secure_aggregation: options.SecureAggregation = False,
    collusion: options.Collusion = None,
    task: options.Task = "digits",
    data_dir: options.DataDir = None,
    steps: options.Steps = None,
    local_batch: options.LocalBatch = None,
    momentum: options.Momentum = None,
    privacy: options.Privacy = None,
    delta: options.Delta = None,
    vectors: options.Vectors = "tls",
    certify: options.Certify = False,
    link: Annotated[
        str | None,
        typer.Option(
            help="Bandwidth between machines like this one, such as 100Mbit or 1Gbit; "
            "default: all nodes on this machine, as in `testnet`."
        ),
    ] = None,
    genesis: Annotated[
        Path | None,
        typer.Option(help="Take the number of nodes and f from this genesis, and name the relays that it depends on."),
    ] = None,
    balance: balance_options.Balance = False,
    keep_best: options.KeepBest = False,
    as_json: options.AsJson = False,
) -> None:
    """Estimate what a network tolerates and costs: guarantees, bytes, memory, disk and time per step.

    With --privacy, it also finds the least batch with which the rule stands the noise.

    Measures the speed of this machine for some seconds. No node is started.

    Examples:

      p2pnode plan --nodes 7 --byzantine 1 --recipe monna

      p2pnode plan --nodes 5 --task mnist --data-dir data/mnist --link 1Gbit

      p2pnode plan --nodes 9 --byzantine 2 --privacy 16 --steps 30 --local-batch 8

      p2pnode plan --nodes 4 --link 100Mbit -- python examples/own_loop.py
    """
    from p2pnode.testbed.planning.cost_model import bits_per_second
    from p2pnode.testbed.planning.plan import plan

    relays: list[str] = []
    if genesis is not None:
        from p2pnode.network.routes import sole_relays

        for name in ("nodes", "byzantine"):
            if (source := context.get_parameter_source(name)) is not None and source.name != "DEFAULT":
                raise ConfigError(f"--{name}: the genesis sets it. Remedy: leave it out")
        network = Genesis.load(genesis)
        nodes, byzantine, recipe = len(network.members), network.f, recipe or network.recipe.name
        secure_aggregation, collusion = (
            secure_aggregation or network.recipe.secure_aggregation,
            collusion or network.recipe.collusion,
        )
        overlap = overlap or (network.recipe.overlap and recipe == network.recipe.name)
        relays = [str(relay) for relay in sole_relays(network)]
        print_status(
            "[bold]genesis[/]", f"{nodes} nodes, f = {byzantine}, {recipe}; the training is that of the options"
        )
    rate = None if link is None else bits_per_second(link)
    exchange = Exchange(
        rule,
        broadcast,
        sub_rounds,
        local_steps=local_steps,
        wire=wire,
        staleness=staleness,
        slices=slices,
        circle=circle,
        codec=codec,
        outer_momentum=outer_momentum,
        overlap=overlap,
        secure_aggregation=secure_aggregation,
        collusion=collusion,
    )
    learning = Learning(task, data_dir, steps=steps, local_batch=local_batch, momentum=momentum, vectors=vectors)
    learning = replace(learning, privacy=privacy, delta=delta, certify=certify, balance=balance, keep_best=keep_best)
    folder = data_folder(task, data_dir)
    script = scripts.script_of(context)
    recipe = recipe or (scripts.RECIPE if script or keep_best or balance or exchange.needed_recipe else "trimmed")
    spec, own = (
        scripts.script_spec(script, recipe, exchange, learning, nodes, _TIMED_STEPS, colocated=link is None)
        if script
        else (task_spec_from_options(learning), task)
    )
    values = genesis_values(byzantine, recipe, exchange, learning, spec)
    print_status("measuring", "this machine")
    estimate = plan(values, nodes, None if folder is None else Path(folder), rate, own, len(spec.start) if spec else 0)
    estimate["sole_relays"] = relays
    print_result(compat.with_former_plan_keys(estimate), lambda _: tables.forecast(estimate), as_json=as_json)
    for relay in relays:
        print_status("[yellow]note[/]", f"the network stops if the relay {relay} does. Remedy: add a second relay")


@commands.command("list")
def list_choices(
    what: Annotated[str, typer.Argument(help=f"One of {', '.join(LISTS)}.")],
    as_json: options.AsJson = False,
) -> None:
    """List the available rules, attacks, recipes or tasks, including plug-ins."""
    if what not in LISTS:
        raise ConfigError(f"{what}: no such list. Remedy: choose one of {', '.join(LISTS)}")
    from p2pnode.cli.study import listing

    print_result(listing.rows(what), lambda rows: listing.table(what, rows), as_json=as_json)
