"""Commands for experiments: `experiment`, `report`."""

import signal
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.console import answer, people, print_result, print_status, warn_of_suffix
from p2pnode.cli.inspect.runs import EndStep, RunNumber
from p2pnode.cli.options import AsJson, DataDir, one_of
from p2pnode.cli.study.simulation import SIMULATED
from p2pnode.config.settings.table import choose
from p2pnode.errors import EXIT_FAILED, EXIT_INTERRUPTED, ConfigError
from p2pnode.system.json_text import dump_json

if TYPE_CHECKING:
    from p2pnode.testbed.experiments.grid import Experiment
    from p2pnode.testbed.experiments.results import Store
    from p2pnode.testbed.experiments.worst_attack import WorstAttack

ENGINES = ("local", "ray", "server", "testnet")

commands = typer.Typer()


@commands.command()
def experiment(
    file: Annotated[Path, typer.Argument(help="The experiment file.")],
    out: Annotated[Path | None, typer.Option(help="Folder for results and plots; default: runs/NAME.")] = None,
    workers: Annotated[int, typer.Option(min=0, help="Parallel trials; 0: one per core.")] = 0,
    engine: Annotated[str, typer.Option(help=f"How trials run: {', '.join(ENGINES)}.")] = "local",
    data_dir: DataDir = None,
    device: Annotated[
        str | None,
        typer.Option(help="Device for training: cpu, or a GPU such as cuda:1, xpu or mps; default: the file's."),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Run a grid of trials, and summarize them in a table, a heat map and curves.

    Trials are simulated; --engine testnet runs real processes, as a file with a script
    always does. --engine server sets server = true: one trusted server replaces the
    protocol, as in most papers.

    Results are kept, so the same command resumes an interrupted experiment, and runs
    only new trials of a changed file. Exit code 1 if a trial failed.

    With attack = "worst", it searches for the attack that leaves the worst final score,
    and prints it for --attack.

    Examples:

      p2pnode experiment examples/experiments/rules-digits.toml

      p2pnode experiment examples/papers/momentum.toml \\
        --data-dir data/mnist --workers 4
    """
    one_of("engine", engine, ENGINES)
    from p2pnode.testbed.experiments import grid, plot, summary, tables
    from p2pnode.testbed.experiments.results import Store

    overrides: dict[str, object] = {"data_dir": None if data_dir is None else str(data_dir), "device": device}
    overrides["server"] = True if engine == "server" else None
    planned = grid.read(file, {key: value for key, value in overrides.items() if value is not None})
    if any(trial.script for trial in planned.trials):
        if engine == "ray":
            raise ConfigError(
                "--engine ray: the trials of a script run as testnets on this machine",
                remedy="leave the option out",
                code="experiment.script-not-simulated",
            )
        engine = "testnet"
    for trial in planned.trials:
        if engine != "testnet":
            SIMULATED.require(choose(**trial.options))
        elif trial.server:
            raise ConfigError(
                f"{file}: server = true: a real network has no server",
                remedy="remove that setting, or leave out --engine testnet",
                code="experiment.testnet-with-server",
            )
    folder = out or Path("runs") / (f"{planned.name}-{engine}" if engine in ("server", "testnet") else planned.name)
    with Store(folder) as store:
        if not store.records:
            plot.require_no_other_pictures(folder)
        run = partial(_run_trials, engine=engine, workers=workers, quiet=as_json)
        planned, found = _with_worst_attacks(planned, store, run)
        run(planned, store)
        rows = summary.rows(planned, store.records)
    plots = plot.write(planned, rows, folder)
    if as_json:
        searches = {"worst_attacks": [asdict(one) for one in found]} if found else {}
        print(dump_json(summary.to_json(planned, rows) | searches | {"plots": [*map(str, plots)]}, indent=2))
    else:
        answer.print(tables.table(planned, rows, answer.width))
        for line in (*tables.worst_attacks(found), *tables.problems(rows)):
            answer.print(line, markup=False, highlight=False, soft_wrap=True)
        answer.print("\n".join(map(str, [store.path, *plots])), soft_wrap=True, highlight=False)
    if any(row.errors for row in rows) or any(one.failure for one in found):
        raise typer.Exit(EXIT_FAILED)


def _with_worst_attacks(
    planned: Experiment, results: Store, run: Callable[[Experiment, Store], None]
) -> tuple[Experiment, list[WorstAttack]]:
    """Runs the searches that the experiment asks for. Their trials are kept apart from its results."""
    from p2pnode.testbed.attacks.registry import WORST
    from p2pnode.testbed.experiments.results import Store
    from p2pnode.testbed.experiments.tables import score_text
    from p2pnode.testbed.experiments.worst_attack import Score, WorstAttacks

    def tell(cell: str, tried: int, worst: Score) -> None:
        text = f"{cell}: {tried} attacks so far. The worst leaves {score_text(worst)}: {worst.attack}"
        people.print(text, markup=False, highlight=False, soft_wrap=True)

    if not any(WORST in trial.attack for trial in planned.trials):
        return planned, []
    with Store(results.path.parent / "search") as store:
        return WorstAttacks(planned, store, lambda some: run(some, store), tell).find(results)


def _run_trials(planned: Experiment, store: Store, engine: str, workers: int, *, quiet: bool) -> None:
    """Run the trials that have no result yet. After a signal, finished results are kept."""
    from p2pnode.cli.study.testnet import plan_script
    from p2pnode.testbed.experiments.engine import Engine, local, run_trials
    from p2pnode.testbed.experiments.progress import ProgressDisplay
    from p2pnode.testbed.experiments.ray_engine import on_ray
    from p2pnode.testbed.experiments.testnet_engine import on_testnets

    real = partial(on_testnets, plan_script=plan_script)
    engines: dict[str, Engine] = {"local": local, "ray": on_ray, "server": local, "testnet": real}
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with ProgressDisplay(people, planned, quiet=quiet) as watch:
            run_trials(planned, store, engines[engine], watch.show, workers)
    except KeyboardInterrupt:
        print_status("[yellow]interrupted[/]", f"{store.path} has the finished trials. The same command continues")
        raise typer.Exit(EXIT_INTERRUPTED) from None
    finally:
        signal.signal(signal.SIGTERM, before)


@commands.command("report")
def make_report(
    folder: Annotated[Path, typer.Argument(help="Output folder of a testnet or an experiment, or a site's home.")],
    out: Annotated[Path | None, typer.Option(help="File to write; default: report.html in the folder.")] = None,
    as_json: AsJson = False,
    run: RunNumber = None,
    step: EndStep = None,
    csv: Annotated[
        Path | None, typer.Option(help="Also write the study's first table to this file: rows, means and categories.")
    ] = None,
) -> None:
    """Make a single HTML file with the results and plots of a testnet, an experiment or a site.

    Of a site that has stopped before the end, it shows the last known state.
    After a run on tables, it has the study's estimates, its first table, ROC curves and the methods.
    After `--leave-one-out`, it shows how the model does at each site that did not train it, and what each site adds.

    Example:

      p2pnode report runs/testnet
    """
    from p2pnode.cli.failures import warn_of
    from p2pnode.cli.inspect import report

    made = report.make(folder, out, run, step, csv)
    warn_of(made.get("failure"))
    if "stopped" in made:
        print_status("[yellow]stopped[/]", made["stopped"])
    print_result(made, lambda _: made["report"], as_json=as_json)
    if csv is not None and not as_json:
        print_status("[bold]table[/]", f"{csv} has the study's first table")
    if out is not None:
        warn_of_suffix(out, "HTML", (".html", ".htm"), "; a browser can print that as PDF")
