"""`testnet`: a whole network on this machine."""

import shlex
import signal
import time
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pnode.aggregation.registry import own_rule_file
from p2pnode.cli.console import answer, people, print_notes, print_status
from p2pnode.cli.draft import scripts
from p2pnode.cli.draft.data_options import Compare, Data
from p2pnode.cli.draft.drafting import data_folder, draft_network
from p2pnode.cli.flags import Repeated, flatten_options
from p2pnode.cli.inspect.comparison import choices, joining
from p2pnode.cli.options import AsJson, TensorboardDir, names, one_of
from p2pnode.cli.rendering import testnet as testnet_view
from p2pnode.cli.rendering.account import account_table
from p2pnode.cli.rendering.estimates import estimate_tables
from p2pnode.cli.rendering.left_out import new_site_table, preferred_lines
from p2pnode.cli.rendering.progress import Progress
from p2pnode.cli.script_words import TakesScript, script_of
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.settings.table import OPTIONS, choose
from p2pnode.config.site.home import NetworkFolder
from p2pnode.errors import EXIT_FAILED, EXIT_INTERRUPTED, ConfigError, P2PNodeError
from p2pnode.extensions.user_code import is_code_reference
from p2pnode.findings import Finding
from p2pnode.monitoring.members.words import account_in
from p2pnode.outputs.summary import SummaryJson
from p2pnode.system.files import exists
from p2pnode.system.json_text import dump_json
from p2pnode.system.user_text import quoted
from p2pnode.testbed.attacks.registry import (
    POISONS,
    PoisonTarget,
    backdoor_among,
    check_attacks,
    parse,
    require_targets,
)
from p2pnode.training.tasks.registry import TASKS

if TYPE_CHECKING:
    from p2pnode.testbed.simulation.trial import Trial
    from p2pnode.testbed.testnet.perturbations import Perturbations
    from p2pnode.testbed.testnet.provider import Provider
    from p2pnode.testbed.testnet.testnet import TestnetConfig

ENGINES = ("processes", "netns", "containers")

_STALL_S = 60.0

_SCRIPT_POLL_S = 1.0
"""A status takes its time from the training loop, and scripts run for long."""

commands = typer.Typer()


@dataclass(frozen=True)
class TestnetNodes:
    """The nodes of the testnet."""

    nodes: Annotated[int | None, typer.Option(min=1, help="Number of nodes; default: 7.")] = None
    byzantine: Annotated[
        int | None,
        typer.Option(min=0, help="Byzantine nodes among them; default: 1. With --table: extra; default: 0."),
    ] = None
    f: Annotated[
        int | None,
        typer.Option("--f", help="Nodes that may be Byzantine or offline; default: --byzantine, 0 for dsgd."),
    ] = None
    attack: Annotated[
        str | None,
        typer.Option(
            help="Attacks of the Byzantine nodes, a list; see `p2pnode list attacks`. Or your FILE.py:NAME. Default: "
            "alie, equivocate from the middle of the run, and false-statistics where it applies."
        ),
        Repeated(),
    ] = None
    poisoned_share: Annotated[
        float, typer.Option(min=0, max=1, help="Share of poisons among the samples of every honest node.")
    ] = 0.0
    poison_target: Annotated[
        PoisonTarget | None, typer.Option(help="Attack on gradients that these poisons imitate. Default: ascent.")
    ] = None

    def sizes(self, tables: int) -> tuple[int, int]:
        """The number of all nodes, and of the Byzantine ones."""
        if not tables:
            return self.nodes or 7, 1 if self.byzantine is None else self.byzantine
        nodes = tables + (self.byzantine or 0)
        if self.nodes not in (None, nodes):
            raise ConfigError(
                f"--nodes {self.nodes}: the tables and --byzantine make {nodes}",
                remedy="leave it out",
                code="option.nodes-differ-from-tables",
            )
        return nodes, nodes - tables


@dataclass(frozen=True)
class Machines:
    """Where the nodes run."""

    engine: Annotated[
        str, typer.Option(help="Where nodes run: processes; netns, each in its own network namespace; or containers.")
    ] = "processes"
    link_mbit: Annotated[
        float | None, typer.Option(min=0.1, help="Bandwidth of each node's link in Mbit/s; needs --engine netns.")
    ] = None
    link_delay: Annotated[
        float | None, typer.Option(min=0, help="One-way delay of each node's link in ms; needs --engine netns.")
    ] = None
    image: Annotated[str | None, typer.Option(help="Container image; default: p2pnode.")] = None
    device: Annotated[
        str | None,
        typer.Option(
            help="Devices among which the nodes are dealt: cpu, or a list such as cuda:0,cuda:2; default: all GPUs, or "
            "else the CPU. A script sees its node's GPU as the first one."
        ),
        Repeated(),
    ] = None
    relay: Annotated[bool, typer.Option("--relay", help="Run all links through one relay, as behind firewalls.")] = (
        False
    )


@dataclass(frozen=True)
class Perturbing:
    """Which faults to inject."""

    perturb: Annotated[
        str | None, typer.Option(help="Inject the faults listed in this file, or random ones; random=N draws N.")
    ] = None
    perturb_seed: Annotated[int | None, typer.Option(help="Seed of --perturb random; default: --seed.")] = None


@commands.command("testnet", cls=TakesScript)
@flatten_options
def run_testnet(
    *,
    context: typer.Context,
    out: Annotated[Path, typer.Option(help="Folder for the genesis, homes and summary.json.")] = Path("runs/testnet"),
    committee: TestnetNodes,
    chosen: Choices,
    data: Data,
    compare: Compare = None,
    machines: Machines,
    stall: Annotated[
        float | None,
        typer.Option(
            help="Stop after this many seconds in which all nodes only wait; default: 60.0, or three times the longest "
            "step so far."
        ),
    ] = None,
    evaluations: Annotated[
        int | None, typer.Option(min=1, help="How often each node tests its model on the way; default: 20 times.")
    ] = None,
    tensorboard: TensorboardDir = None,
    page: Annotated[bool, typer.Option("--page", help="Serve a live status page on localhost.")] = False,
    perturbing: Perturbing,
    as_json: AsJson = False,
) -> None:
    """Run a network with Byzantine nodes on this machine: real processes, sockets and signatures.

    Examples:

      p2pnode testnet

      p2pnode testnet --recipe dsgd --attack sign-flip

      p2pnode testnet --nodes 5 --attack backdoor --leave-one-out

      p2pnode testnet --task mnist --data-dir data/mnist --recipe monna --alpha 1

      p2pnode testnet --nodes 4 -- python examples/own_loop.py

      p2pnode testnet --table a.csv --table b.xlsx --target outcome

      sudo p2pnode testnet --engine netns --link-mbit 100 --link-delay 20

      p2pnode testnet --perturb random
    """
    from p2pnode.system import streams

    streams.decouple(keeps_results=as_json)  # for good: the process ends with this command
    if script := script_of(context):
        unused = {"table": data.table, "poisoned_share": committee.poisoned_share, "evaluations": evaluations}
        scripts.refuse_with_script(unused)
    if perturbing.perturb is not None and data.table:
        chosen = _with_gradient_descent(chosen, perturbing.perturb)
    plan = replace(
        _plan(out, committee, chosen, data, stall, tensorboard, script, machines),
        compare=compare,
        relay=machines.relay,
    )
    plan = plan if evaluations is None else replace(plan, evaluations=evaluations)
    if machines.engine == "containers":
        _check_containers(plan, chosen.task)
    perturbations = _perturbations(plan, perturbing, machines.engine)
    began = context.find_object(float)
    with _provider(machines, plan.nodes) as provider:
        placed = replace(plan, provider=provider or plan.provider)
        summary = _run(placed, perturbations, time.time() if began is None else began, quiet=as_json, page=page)
    if as_json:
        print(dump_json(summary, indent=2))
    else:
        answer.print(testnet_view.opening(summary), soft_wrap=True, end="")
        if "leave_one_out" in summary:
            answer.print(preferred_lines(summary["leave_one_out"].get("preferred", {})), soft_wrap=True, end="")
        answer.print(testnet_view.summary(summary, answer.width))
        answer.print(account_table(account_in(summary)))
        if perturbations is not None:
            answer.print(testnet_view.perturbations(summary))
        _print_results(summary, plan.out)
    print_notes(*testnet_view.notes(summary))
    if script and not as_json:
        has_gap = any(node["accuracy"] is None and node["loss"] is None for node in summary["honest"])
        hint = "; network.report(…) fills the table" * has_gap
        print_status("[bold]output[/]", f"of each script in {out}/NODE/output.txt{hint}")
    for verdict in testnet_view.verdicts(summary.get("honest", ())):
        print_status("[bold yellow]verdict[/]", verdict)
    for failure in summary.get("failures", ()):
        print_status("[bold red]broken[/]", failure)
    if summary.get("failures"):
        raise typer.Exit(EXIT_FAILED)


def _print_results(summary: SummaryJson, folder: Path) -> None:
    """Prints the comparison with training alone, the figures for a new site, the estimates and the closing lines."""
    from p2pnode.cli.inspect.testnet_folder import TestnetFolder

    testnet, estimates = TestnetFolder(folder), None
    names = testnet.names(testnet.genesis)
    if names.target is not None:
        with suppress(P2PNodeError):  # `estimates` and the report give the reason
            estimates = testnet.estimates()
    if "joining" in summary:
        answer.print(joining(summary["joining"], answer.width, names))
    answer.print(choices(summary.get("honest", ())), end="")
    if (left_out := testnet.left_out()) is not None:
        answer.print(new_site_table(left_out, names))
    if estimates is not None:
        answer.print(estimate_tables(estimates, names, answer.width), "")
    answer.print(testnet_view.closing(summary, NetworkFolder(folder).summary), soft_wrap=True)
    if estimates is not None:
        print_notes(*estimates["notes"])


def plan_script(trial: Trial, out: Path) -> TestnetConfig:
    """Returns the testnet that this command would run for the script of an experiment's trial."""
    stated = {name: getattr(trial, name, None) for name in OPTIONS.keys() - {"task"}} | {"steps": trial.steps or None}
    chosen = choose(**{name: value for name, value in stated.items() if value is not None}, **trial.options)
    committee = TestnetNodes(trial.nodes, trial.byzantine, trial.f, ",".join(trial.attack) or None)
    machines = Machines(device=trial.device)
    return _plan(out, committee, chosen, Data(), None, None, trial.script or (), machines)


def _plan(
    out: Path,
    committee: TestnetNodes,
    chosen: Choices,
    data: Data,
    stall: float | None,
    tensorboard: Path | None,
    script: tuple[str, ...],
    machines: Machines,
) -> TestnetConfig:
    from p2pnode.testbed.testnet import placement
    from p2pnode.testbed.testnet.scripts import require_no_attack_on_data
    from p2pnode.testbed.testnet.testnet import POLL_S, TestnetConfig

    nodes, byzantine = committee.sizes(len(data.table or ()))
    f = committee.f if committee.f is not None else (0 if chosen.recipe == "dsgd" else byzantine)
    if byzantine >= nodes:
        raise ConfigError(
            f"--byzantine {byzantine}: at least one of the {nodes} nodes must be honest",
            remedy=f"choose {nodes - 1} or fewer",
            code="option.no-honest-node",
        )
    if script:
        require_no_attack_on_data(names(committee.attack) if committee.attack else ())
    devices = _devices(machines, script)
    trial = scripts.Trial(nodes, variables=placement.script_variables(devices, placement.probed_node(devices)))
    drafted = draft_network(chosen, f, data, script, trial, near=out)
    if drafted.found is not None:
        offered, devices = devices, placement.followed(machines.device, devices, drafted.found.devices)
        if note := placement.unused_gpus(offered, drafted.found.devices):
            print_notes(note)
    spec, plan, values = drafted.spec, drafted.plan, drafted.values
    source, start = (None, None) if spec is None else (spec.source, spec.start)
    if spec is not None and source is None and is_code_reference(chosen.task):
        raise ConfigError(
            f"--task {chosen.task}: a model without data",
            remedy="name a p2pnode.task(model, data, loss)",
            code="task.model-only",
        )
    if plan.is_of_tables and not plan.sites:
        raise ConfigError(
            f"--schema {data.schema}: it is of tables",
            remedy="add --table FILE for each site",
            code="option.table-missing",
        )
    attacks = names(committee.attack or f"alie,equivocate={values['training']['steps'] // 2}")
    if committee.attack is None and not script and drafted.agrees_on_statistics:
        attacks += ("false-statistics",)
    check_attacks(attacks)
    backdoor_among(attacks)  # raises if there are several
    if committee.poison_target is not None and not committee.poisoned_share:
        raise ConfigError(
            f"--poison-target {committee.poison_target}: no honest node has poisons",
            remedy="add --poisoned-share 0.03",
            code="option.poison-target-without-share",
        )
    target = None if plan.schema is None else plan.schema.target
    if chosen.task == "regression" or (target is not None and not target.classes):
        _refuse_poisons(committee.poisoned_share, attacks if byzantine else ())
    require_targets(
        attacks,
        drafted.recipe,
        leave_one_out=bool(values.get("leave_one_out")),
        masks=chosen.secure_aggregation,
        shared_noise=chosen.shared_noise,
        newton=bool(values["training"].get("newton")),
        estimates=not chosen.secure_aggregation,
        gradient_weighting=bool(values["recipe"]["gradient_weighting"] or values["recipe"]["tensor_sizes"]),
    )
    if committee.attack is not None and not byzantine:
        text = f"--attack {committee.attack}: it has no effect, as no node starts Byzantine"
        print_notes(Finding("conflict.attack.byzantine", "note", text, "add --byzantine 1"))
    if byzantine > f:
        print_notes(f"{byzantine} Byzantine, but the recipe tolerates {f}: learning may fail")
        if committee.byzantine is None and committee.attack is None:
            print_notes("a testnet has one attacker by default; --byzantine 0 leaves it out")
    folder = data_folder(chosen.task, chosen.data_dir)
    if chosen.data_dir is not None and not chosen.data_dir.is_dir():
        remedy = TASKS[chosen.task].remedy if chosen.task in TASKS else "name their folder"
        raise ConfigError(
            f"--data-dir {chosen.data_dir}: no such folder with the task's files",
            remedy=remedy,
            code="data.files-missing",
        )
    return TestnetConfig(
        out,
        values,
        nodes,
        byzantine,
        attacks,
        folder,
        _STALL_S if stall is None else stall,
        source=source,
        start=start,
        tensorboard=tensorboard,
        poisoned_share=committee.poisoned_share,
        poison_target=committee.poison_target or "ascent",
        sites=plan.sites,
        script=script,
        poll_s=_SCRIPT_POLL_S if script else POLL_S,
        devices=devices,
        fits_batch=chosen.local_batch is None,
        adapts_stall=stall is None,
        tell=print_notes,
    )


def _devices(machines: Machines, script: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the `devices` of the plan. Without the option and without a script, this process need not load torch."""
    from p2pnode.testbed.testnet import placement

    if script:
        return placement.devices_of_scripts(machines.device)
    if machines.engine == "containers" and machines.device not in (None, placement.AUTO, placement.CPU):
        raise ConfigError(
            f"--device {machines.device}: the containers of a testnet get no GPU",
            remedy="choose another engine",
            code="testnet.unsupported-in-containers",
        )
    return placement.devices_of_tasks(machines.device)


def _refuse_poisons(share: float, attacks: tuple[str, ...]) -> None:
    """For a network that predicts a number."""
    cause = "poisons need classes, but the target is a number"
    if share:
        raise ConfigError(
            f"--poisoned-share {share:g}: {cause}", remedy="leave it out", code="option.poisons-need-classes"
        )
    for attack in attacks:
        if parse(attack).name in POISONS:
            raise ConfigError(
                f"--attack {attack}: {cause}", remedy="choose another attack", code="option.poisons-need-classes"
            )


def _check_containers(plan: TestnetConfig, task: str) -> None:
    """Reject options that need access to a node's process or files."""
    for option, reason in (
        (plan.script and "engine containers", "your script is not in the image"),
        (plan.source and f"task {task}", "your code is not in the image"),
        (any(map(is_code_reference, plan.attacks)) and "attack", "your code is not in the image"),
        (own_rule_file(plan.values["recipe"]["rule"]) and "rule", "your code is not in the image"),
        (plan.relay and "relay", "containers cannot reach a relay on this machine"),
        (plan.tensorboard and "tensorboard", "containers write to their homes only"),
    ):
        if option:
            raise ConfigError(
                f"--{option}: {reason}", remedy="choose another engine", code="testnet.unsupported-in-containers"
            )


def _with_gradient_descent(chosen: Choices, perturb: str) -> Choices:
    """Faults need a run that trains to its last step."""
    if chosen.newton:
        raise ConfigError(
            f"--perturb {perturb}: --newton may end the training before the faults begin",
            remedy="leave --newton out",
            code="perturbation.with-newton",
        )
    return chosen | {"newton": False}


def _perturbations(plan: TestnetConfig, perturbing: Perturbing, engine: str) -> Perturbations | None:
    """The faults to inject, checked against the plan."""
    from p2pnode.testbed.testnet.perturbations import RANDOM, Perturbations, draw
    from p2pnode.testbed.testnet.perturbed_testnet import topology

    perturb, seed = perturbing.perturb, perturbing.perturb_seed
    source, counted, count = (perturb or "").partition("=")
    if seed is not None and source != RANDOM:
        raise ConfigError(
            f"--perturb-seed {seed}: no random faults",
            remedy="add --perturb random, or leave it out",
            code="perturbation.seed-without-random",
        )
    if perturb is None:
        return None
    net = topology(plan, one_of("engine", engine, ENGINES))
    if source != RANDOM:
        return Perturbations.load(Path(perturb), net)
    if counted and not (count.isdecimal() and int(count)):
        raise ConfigError(
            f"--perturb {perturb}: no number of faults",
            remedy="choose 1 or more, as random=20",
            code="perturbation.invalid-count",
        )
    if plan.values.get("stop_after"):
        raise ConfigError(
            f"--perturb {perturb}: --stop-after may end the network before the faults begin",
            remedy="leave --stop-after out; --keep-best also keeps the best round",
            code="perturbation.with-stop-after",
        )
    drawn = draw(seed if seed is not None else plan.values["seed"], net, int(count) if counted else None)
    listed = "" if counted else f":\n{drawn.toml()}"
    print_status("[yellow]faults[/]", f"as in {NetworkFolder(plan.out).perturbations}{listed}")
    return drawn


def _provider(machines: Machines, nodes: int) -> AbstractContextManager[Provider | None]:
    """Where the nodes run; None for plain processes."""
    engine = one_of("engine", machines.engine, ENGINES)
    for option, value, needed in (
        ("link-mbit", machines.link_mbit, "netns"),
        ("link-delay", machines.link_delay, "netns"),
        ("image", machines.image, "containers"),
    ):
        if value is not None and engine != needed:
            raise ConfigError(
                f"--{option} {value}: not with --engine {engine}",
                remedy=f"add --engine {needed}",
                code="testnet.needs-other-engine",
            )
    if engine == "netns":
        from p2pnode.testbed.testnet.netns import NetnsProvider

        return NetnsProvider(nodes, machines.link_mbit, (machines.link_delay or 0.0) / 1000)
    if engine == "containers":
        from p2pnode.testbed.testnet.containers import IMAGE, ContainerProvider

        return ContainerProvider(machines.image or IMAGE)
    return nullcontext()


def stop_signals() -> list[signal.Signals]:
    """The signals that end the testnet. Under `nohup`, which ignores SIGHUP, it outlives its terminal."""
    hangup = [] if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN else [signal.SIGHUP]
    return [signal.SIGINT, signal.SIGTERM, *hangup]


def _run(
    plan: TestnetConfig, perturbations: Perturbations | None, began: float, *, quiet: bool, page: bool
) -> SummaryJson:
    """Run the testnet with a live display, and return its summary."""
    import asyncio

    import uvloop

    from p2pnode.network.relay.service import load_url
    from p2pnode.system import streams
    from p2pnode.testbed.testnet.dashboard import TestnetDashboard
    from p2pnode.testbed.testnet.perturbed_testnet import PerturbedTestnet
    from p2pnode.testbed.testnet.relaying import FOLDER
    from p2pnode.testbed.testnet.supervision import describe_stop
    from p2pnode.testbed.testnet.testnet import NodeView, Testnet

    nodes: list[NodeView] = []
    if exists(NetworkFolder(plan.out).genesis) and not quiet:
        print_status("[bold]note[/]", f"if this run starts, the last one moves to {plan.out}.1, or a higher number")

    def stop(task: asyncio.Task[Any]) -> None:
        if not task.cancelling():  # supervisors repeat their signals
            task.cancel()
            streams.hurry()
            print_status("[yellow]stopping[/]", "the nodes end their gradients and save; Ctrl-C kills them")
            loop = asyncio.get_running_loop()
            loop.call_later(1.0, loop.add_signal_handler, signal.SIGINT, kill)  # wrappers pass one Ctrl-C on twice

    def kill() -> None:
        for node in nodes:
            with suppress(OSError, P2PNodeError):  # it has ended
                plan.provider.signal(node, signal.SIGKILL)

    async def run() -> SummaryJson:
        with Progress(people, plan, quiet=quiet) as progress:
            task = asyncio.current_task()
            assert task is not None
            for number in stop_signals():
                asyncio.get_running_loop().add_signal_handler(number, stop, task)
            if perturbations is None:
                net = Testnet(plan, began, progress.show)
            else:
                net = PerturbedTestnet(
                    plan, began, progress.show, perturbations, lambda line: print_status("[yellow]fault[/]", line)
                )
            nodes.extend(net.nodes)
            if not page:
                return await net.run()
            async with TestnetDashboard(net.nodes) as dashboard:
                print_status("[bold]page[/]", dashboard.address)
                return await net.run()

    try:
        return uvloop.run(run())
    except asyncio.CancelledError:
        resume = (
            f"The script with P2PNODE_HOME={quoted(plan.out)}/NODE"
            if plan.script
            else f"`p2pnode run {quoted(plan.out)}/NODE`"
        )
        if plan.script and plan.values.get("leave_one_out"):
            resume = f"`p2pnode run {quoted(plan.out)}/NODE -- {shlex.join(plan.script)}`"
        again = f"{resume} continues each; the same command begins anew"
        if plan.relay and (url := load_url(plan.out / FOLDER)) is not None:
            again += f". The nodes need `p2pnode relay {quoted(plan.out / FOLDER)} --listen {quoted(url.address)}`"
        print_status("[yellow]interrupted[/]", f"{describe_stop(nodes, plan.out)}. {again}")
        raise typer.Exit(EXIT_INTERRUPTED) from None
