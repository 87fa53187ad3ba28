"""Exports a home's model together with the models that each leave one site out; `set_files` has the layout."""

from pathlib import Path

from p2pnode.config.site.home import Home
from p2pnode.errors import DiskError, P2PNodeError, disk_errors
from p2pnode.export import set_files
from p2pnode.export.trained_model import export_from_home, of_one_run
from p2pnode.node.rounds.certified.certificate import beside, record_beside
from p2pnode.outputs.export import ExportJson, MissingModelJson
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.run_sets import RunSet
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.files import exists


def export_with_set(
    home: Home, out: Path, source: str | None = None, *, folder: bool = False, compact: bool = False
) -> ExportJson:
    """Does what `export_from_home` does, and writes the run's set beside the model, as far as the home has it.

    Only certified models join the set. If the run has a set, the result has the entry `set`.

    Raises:
        ConfigError, P2PNodeError: as in `export_from_home`, for the main model only.
        DiskError: if the disk fails.
    """
    home = of_one_run(home)
    result = export_from_home(home, out, source, folder=folder, compact=compact)
    if (runs := set_of(home)) is None:
        return result
    models: dict[str, str] = {}
    missing: dict[str, MissingModelJson] = {}
    for name in runs.planned:
        path = set_files.model_without(out, name)
        if gap := _gap(runs, name, home) or _export(runs.begun[name].files, path, source, folder, compact):
            reason, remedy = gap
            missing[name] = {"reason": reason, "remedy": remedy}
        else:
            models[name] = str(path)
    if not models:
        set_files.remove_set(out)
    result["set"] = {
        "folder": str(set_files.set_beside(out)),
        "complete": not missing,
        "models": models,
        "missing": missing,
    }
    return result


def set_of(home: Home) -> RunSet | None:
    """Returns the set whose main run has these files, or None if that run has no set or itself leaves a site out."""
    genesis = genesis_in(of_one_run(home).genesis)
    return None if genesis is None or genesis.left_out else RunSet.of(Runs(Home(home.path)), genesis)


_FROM_A_PEER = "export at another site, or copy the missing files from its set"


def _gap(runs: RunSet, name: str, home: Home) -> tuple[str, str] | None:
    """Returns why the home has not finished the run without this member, with the remedy; or None if it has."""
    run, names = runs.begun.get(name), list(runs.planned)
    if run is not None and run.entry.deleted:
        return "the run was deleted here", _FROM_A_PEER
    if run is not None and run.finished:
        return None
    due = runs.due
    is_ahead = runs.main is not None and not runs.begun
    if is_ahead or (due and due.left_out and names.index(due.left_out.member) <= names.index(name)):
        return "the run has not finished", f"let the node of {home.path} run to its end, and export again"
    return "this site missed the end of the run", _FROM_A_PEER


def _export(files: Home, out: Path, source: str | None, folder: bool, compact: bool) -> tuple[str, str] | None:
    """Writes one run's model with its certificate. If that fails, it leaves no file, and returns cause and remedy."""
    if not exists(files.model_certificate):
        return "the run has no certificate here", _FROM_A_PEER
    with disk_errors(out.parent):
        out.parent.mkdir(exist_ok=True)
    try:
        problem = export_from_home(files, out, source, folder=folder, compact=compact).get("uncertified")
        cause = problem and "the certificate here does not fit the run's model"
    except DiskError:
        raise
    except P2PNodeError as error:
        cause = error.text
    if cause is None:
        return None
    for path in (beside(out), record_beside(out), out):
        set_files.remove(path)
    return cause, _FROM_A_PEER
