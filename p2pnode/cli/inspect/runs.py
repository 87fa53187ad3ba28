"""The command `runs`, and the options by which other commands choose a run."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, TypedDict

import typer
from rich.filesize import decimal
from rich.table import Table

from p2pnode.cli.console import print_result, print_status
from p2pnode.cli.kept import KeptJson, kept_as_json, kept_in_words
from p2pnode.cli.options import AsJson, HomeFolder
from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.node.endings.record import read_record
from p2pnode.node.endings.states import DIED
from p2pnode.outputs.status import ScriptStateJson
from p2pnode.storage.homes import run_changes
from p2pnode.storage.homes.model_record import KeptScore, record_of
from p2pnode.storage.homes.run_files import about, genesis_in, network_of, step_of
from p2pnode.storage.homes.runs import Run, Runs
from p2pnode.system.files import exists
from p2pnode.system.network_name import abridged_name

commands = typer.Typer()

RunNumber = Annotated[
    int | None,
    typer.Option("--run", min=1, help="Number of a home's run, from `runs`; default: the run of its genesis."),
]
EndStep = Annotated[
    int | None, typer.Option("--step", min=0, help="Take the run as it had finished at this step, before it got more.")
]


class RunJson(TypedDict):
    """One run of a home. A value is null if the home's files do not have it."""

    run: int
    """The number by which `--run` chooses it."""
    present: bool
    state: str
    """[Its state](runs.md#how-a-run-has-ended), or `overwritten` if an earlier release has lost its files."""
    failure: str | None
    """The cause and the remedy if it has failed, at its end or by an error before."""
    refusal: str | None
    """Why the node's last start was refused, if it was. That leaves the state as it is."""
    script_state: ScriptStateJson | None
    """The state of its script, if `p2pnode run` has started that."""
    script: str | None
    """The same in words, with the command and its exit code."""
    network: str | None
    began: str | None
    task: str | None
    recipe: str | None
    left_out: str | None
    step: int
    """The number of completed steps, of the `steps` that were planned."""
    steps: int | None
    best_round: int | None
    skipped: float | None
    accuracy: float | None
    loss: float | None
    certified: bool
    earlier_ends: list[int]
    """The steps at which the run had finished before it got more."""
    kept: list[KeptJson]
    """The earlier models that the home has kept."""
    bytes: int
    """The size of its files."""
    folder: str


class RunsJson(TypedDict):
    """What `runs --json` prints."""

    home: str
    runs: list[RunJson]
    deleted: list[int]
    not_begun: str | None
    """The hash of the home's genesis, if its run has not begun."""
    not_begun_because: str | None
    """The error that has ended the last start of that run, if there was one."""


def chosen_run(folder: Path, run: int | None, step: int | None) -> Home:
    """A home with the files of the run that `--run` and `--step` choose."""
    NodeConfig.load(Home(folder).config)  # it says best what else the folder is
    return Runs(Home(folder)).home_of(run, step)


def refuse_choice(path: Path, run: int | None, step: int | None, kept: str | None = None) -> None:
    """Raise `ConfigError` if `--run`, `--step` or `--kept` is given with this path, which is no home."""
    given = {"--run": run, "--step": step, "--kept": kept}
    if option := next((option for option, value in given.items() if value is not None), None):
        raise ConfigError(
            f"{option}: {path} is no home",
            remedy=f"name a node's home, or leave {option} out",
            code="option.needs-home",
        )


@commands.command("runs")
def list_runs(
    home: HomeFolder,
    delete: Annotated[
        int | None, typer.Option(min=1, help="Delete the models and results of this run. The node must be stopped.")
    ] = None,
    rejoin: Annotated[
        bool,
        typer.Option("--rejoin", help="Take a deleted or overwritten run from peers that still train."),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """List the runs of a home, or delete one. Each new genesis begins a run, and the home keeps the earlier ones.

    Examples:

      p2pnode runs a

      p2pnode runs a --delete 1
    """
    place = Home(home)
    config = NodeConfig.load(place.config)
    if delete is not None:
        with place.lock():
            deleted = run_changes.delete(place, delete)
        kept = f"; its proofs stay in {deleted.kept.evidence}" if exists(deleted.kept.evidence) else ""
        print_status("[green]deleted[/]", f"run {delete}{kept}")
    if rejoin:
        with place.lock():
            number = run_changes.rejoin(place, load_genesis(place, config))
        print_status("[green]rejoined[/]", f"run {number}. Start the node while its peers run")
    print_result(_listing(place), _table, as_json=as_json)


def _listing(home: Home) -> RunsJson:
    runs, given = Runs(home), genesis_in(home.genesis)
    waiting = given is not None and runs.of(given) is None
    error = read_record(home).last_error if waiting else None
    return {
        "home": str(home.path),
        "runs": [_described(run) for run in runs.all if not run.entry.deleted],
        "deleted": [run.number for run in runs.all if run.entry.deleted],
        "not_begun": given.network.hex() if given and waiting else None,
        "not_begun_because": None if error is None else error.message,
    }


def _described(run: Run) -> RunJson:
    files, genesis, began = run.files, run.genesis, run.entry.began
    models = record_of(files, strict=False)
    ending = models.ending
    score = KeptScore() if ending is None else ending.score
    is_certified = ending is None or not ending.went_back
    network = (network_of(files.model) or run.entry.network) if genesis is None else genesis.network.hex()
    record = read_record(files)
    is_lost = run.entry.overwritten and not record.has_result and record.state != "running"
    on_disk = [*(run.home.path / name for name in run.at_top), *run.folder.rglob("*")]
    return {
        "run": run.number,
        "present": run.present,
        "state": "overwritten" if is_lost else record.state,
        "failure": None if is_lost else record.cause,
        "refusal": record.refusal,
        "script_state": None if record.script is None else record.script.state,
        "script": None if record.script is None else record.script.description,
        "network": network,
        "began": None if began is None else datetime.fromtimestamp(began, UTC).isoformat(),
        "task": about(files.model).get("task") if genesis is None else genesis.training.task,
        "recipe": None if genesis is None else genesis.recipe.name,
        "left_out": None if genesis is None else genesis.left_out_name,
        "step": max(step_of(files.checkpoint) or 0, step_of(files.model) or 0, models.latest or 0),
        "steps": None if genesis is None else genesis.training.steps,
        "best_round": None if ending is None else ending.best_round,
        "skipped": _number(about(files.result).get("skipped")),
        "accuracy": score.accuracy,
        "loss": score.loss,
        "certified": bool(network) and network_of(files.model_certificate) == network and is_certified,
        "earlier_ends": list(run.earlier_ends()),
        "kept": kept_as_json(files, models),
        "bytes": sum(map(_size, on_disk)),
        "folder": str(run.home.path if run.at_top or run.present else run.folder),
    }


def _number(value: object) -> float | None:
    return value if isinstance(value, int | float) else None


def _size(path: Path) -> int:
    try:
        return path.stat().st_size if path.is_file() else 0
    except OSError:  # the running node has replaced it
        return 0


def _table(listing: RunsJson) -> Table | str:
    notes = [
        f"run {run['run']} had also finished at step {', '.join(map(str, run['earlier_ends']))}; see `export --step`"
        for run in listing["runs"]
        if run["earlier_ends"]
    ]
    for run in listing["runs"]:
        if run["failure"] is not None:
            notes.append(f"run {run['run']} has failed: {run['failure']}")
        elif run["state"] == "died":
            notes.append(f"run {run['run']}: {DIED.message}")
        elif run["script_state"] not in (None, "finished", run["state"]):
            notes.append(f"run {run['run']}: {run['script']}")
        if run["refusal"] is not None:
            notes.append(f"the last start of run {run['run']} was refused: {run['refusal']}")
        if run["left_out"] is not None:
            notes.append(f"run {run['run']} leaves {run['left_out']} out")
        if run["best_round"] is not None:
            notes.append(f"run {run['run']} kept the model of round {run['best_round']}")
        if run["kept"] and (run["present"] or run["state"] != "finished"):
            command = "`p2pnode export --kept`" if run["present"] else f"`p2pnode export --run {run['run']} --kept`"
            notes.append(f"run {run['run']} has for {command}: {kept_in_words(run['kept'])}")
        if run["skipped"]:
            notes.append(f"this site missed {run['skipped']} steps of run {run['run']}")
    if listing["deleted"]:
        notes.append(f"deleted: {', '.join(map(str, listing['deleted']))}")
    if listing["not_begun"]:
        name = abridged_name(listing["not_begun"])
        notes.append(f"the run of the genesis, {name}, begins with the node's next start")
    if listing["not_begun_because"]:
        notes.append(f"its last start has ended with an error: {listing['not_begun_because']}")
    if not listing["runs"]:
        return "\n".join(["no runs", *notes])
    if any(run["present"] for run in listing["runs"]):
        notes.insert(0, "*: the present run")
    table = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0), caption="\n".join(notes), caption_justify="left")
    for name in ("run", "network", "began", "task", "recipe", "steps", "state", "accuracy", "size"):
        table.add_column(name, justify="right" if name in ("steps", "accuracy", "size") else "left", overflow="fold")
    for run in listing["runs"]:
        table.add_row(
            f"{run['run']}{'*' if run['present'] else ''}",
            abridged_name(run["network"]) if run["network"] else "–",
            (run["began"] or "–").partition("T")[0],
            run["task"] or "–",
            run["recipe"] or "–",
            f"{run['step']}/{run['steps'] or '?'}",
            "certified" if run["certified"] and run["state"] == "finished" else run["state"],
            "–" if run["accuracy"] is None else f"{run['accuracy']:.4f}",
            decimal(run["bytes"]),
        )
    return table
