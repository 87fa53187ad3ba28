"""Commands to prepare a network: `plan`, `list`."""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from p2pnode.cli import options
from p2pnode.cli.console import print_notes, print_result, print_status
from p2pnode.cli.draft import scripts
from p2pnode.cli.draft.drafting import data_folder, draft_network
from p2pnode.cli.flags import Only, Repeated, flatten_options
from p2pnode.cli.rendering.plan import forecast
from p2pnode.cli.script_words import TakesScript, script_of
from p2pnode.config.genesis import Genesis
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.settings.table import OPTIONS
from p2pnode.errors import ConfigError

LISTS = ("rules", "attacks", "recipes", "tasks")

_TIMED_STEPS = 5
"""Optimizer steps that a script takes for `plan`."""

_OF_TRAINING = ("task", "data_dir", "local_batch", "momentum", "privacy")

commands = typer.Typer()


@commands.command(cls=TakesScript)
@flatten_options
def plan(
    *,
    context: typer.Context,
    nodes: Annotated[int, typer.Option(min=1, help="Number of nodes.")] = 7,
    byzantine: Annotated[int, typer.Option(min=0, help="f, the nodes that may be Byzantine or offline.")] = 1,
    chosen: Annotated[Choices, Only(lambda setting: setting.planned, "the forecast does not take it into account")],
    parameters: Annotated[
        str | None,
        typer.Option(
            metavar="N",
            help="Plan for a model of so many trained parameters, such as 125M or 7B, in place of a task or script. "
            "The forecast then leaves out the time and memory of training.",
        ),
    ] = None,
    link: Annotated[
        str | None,
        typer.Option(
            help="Bandwidth between machines like this one, such as 100Mbit or 1Gbit; "
            "default: all nodes on this machine, as in `testnet`."
        ),
    ] = None,
    device: Annotated[
        str | None,
        typer.Option(
            help="Devices on which the nodes will train, as in `testnet`; default: all GPUs, or else the CPU. The "
            "steps are timed on the first one."
        ),
        Repeated(),
    ] = None,
    genesis: Annotated[
        Path | None,
        typer.Option(help="Take the nodes, f and recipe from this genesis, and name the relays that it depends on."),
    ] = None,
    as_json: options.AsJson = False,
) -> None:
    """Estimate what a network tolerates and costs: guarantees, bytes, memory, disk and time per step.

    With --privacy, it also finds the least batch with which the rule stands the noise.

    Measures the speed of this machine for some seconds. No node is started.

    Examples:

      p2pnode plan --nodes 7 --byzantine 1 --recipe monna

      p2pnode plan --nodes 5 --task mnist --data-dir data/mnist --link 1Gbit

      p2pnode plan --nodes 100 --byzantine 33 --recipe consensus --parameters 1B \\
        --link 1Gbit

      p2pnode plan --nodes 9 --byzantine 2 --privacy 16 --steps 30 --local-batch 8

      p2pnode plan --nodes 4 --link 100Mbit -- python examples/own_loop.py
    """
    from p2pnode.testbed.planning.cost_model import bits_per_second, parameter_count
    from p2pnode.testbed.planning.plan import plan
    from p2pnode.testbed.testnet import placement

    relays: list[str] = []
    if genesis is not None:
        from p2pnode.network.routes import sole_relays

        for name in ("nodes", "byzantine"):
            if (source := context.get_parameter_source(name)) is not None and source.name != "DEFAULT":
                raise ConfigError(f"--{name}: the genesis sets it", remedy="leave it out", code="option.set-in-genesis")
        network = Genesis.load(genesis)
        nodes, byzantine, recipe = len(network.members), network.f, chosen.recipe or network.recipe.name
        chosen |= {
            "recipe": recipe,
            "secure_aggregation": chosen.secure_aggregation or network.recipe.secure_aggregation,
            "shared_noise": chosen.shared_noise or (network.recipe.shared_noise and chosen.privacy is not None),
            "collusion": chosen.collusion or network.recipe.collusion,
            "overlap": chosen.overlap or (network.recipe.overlap and recipe == network.recipe.name),
        }
        if recipe == network.recipe.name == "trimmed" and not (chosen.wire or chosen.slices or chosen.circle):
            chosen |= {"codec": chosen.codec or network.resolved_recipe.codec or "float32"}
        relays = [str(relay) for relay in sole_relays(network)]
        print_status(
            "[bold]genesis[/]", f"{nodes} nodes, f = {byzantine}, {recipe}; the training is that of the options"
        )
    rate = None if link is None else bits_per_second(link)
    script, size = script_of(context), None if parameters is None else parameter_count(parameters)
    if size is not None:
        _refuse_training_options(chosen, script, device)
    folder = data_folder(chosen.task, chosen.data_dir)
    devices = placement.devices_of_scripts(device) if script else placement.devices_of_tasks(device)
    if placement.CPU in devices and len(set(devices)) > 1:
        raise ConfigError(
            f"--device {device}: a forecast assumes that all nodes are equally fast",
            remedy="name only the CPU, or only GPUs",
            code="device.invalid-combination",
        )
    trial = scripts.Trial(nodes, _TIMED_STEPS, link is None, placement.script_variables(devices, 0))
    drafted = draft_network(chosen, byzantine, script=script, trial=trial, parameters=size, near=Path())
    if drafted.found is not None:
        devices = placement.followed(device, devices, drafted.found.devices)
    values, spec, own = drafted.values, drafted.spec, size or drafted.found or chosen.task
    print_status("measuring", "this machine")
    data_dir, start_bytes = None if folder is None else Path(folder), len(spec.start) if spec else 4 * (size or 0)
    estimate = plan(values, nodes, data_dir, rate, own, start_bytes, devices, fits_batch=chosen.local_batch is None)
    estimate["sole_relays"] = relays
    print_result(estimate, lambda _: forecast(estimate), as_json=as_json)
    for relay in relays:
        print_notes(f"the network stops if the relay {relay} does. Remedy: add a second relay")


def _refuse_training_options(chosen: Choices, script: Sequence[str], device: str | None) -> None:
    """Raises `ConfigError` for an option that needs a model or data, which `--parameters` does not give."""
    given = [OPTIONS[name].flag for name in _OF_TRAINING if OPTIONS[name].in_use(chosen)]
    if conflicts := given + ["--device"] * (device is not None) + ["a script"] * bool(script):
        raise ConfigError(
            f"--parameters: the forecast then has no model and no data, so it cannot take {conflicts[0]}",
            remedy="leave one of the two out",
            code="option.not-applicable",
        )


@commands.command("list")
def list_choices(
    what: Annotated[str, typer.Argument(help=f"One of {', '.join(LISTS)}.")],
    as_json: options.AsJson = False,
) -> None:
    """List the available rules, attacks, recipes or tasks, including plug-ins."""
    if what not in LISTS:
        raise ConfigError(
            f"{what}: no such list", remedy=f"choose one of {', '.join(LISTS)}", code="option.unknown-choice"
        )
    from p2pnode.cli.study import listing

    print_result(listing.rows(what), lambda rows: listing.table(what, rows), as_json=as_json)
