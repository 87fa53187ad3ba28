"""Tells a command that uses a model whether the model's run has failed, or has found that model useless.

An export cannot tell how its run has ended: the members sign a model before each site judges it.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from p2pnode.cli.console import print_status
from p2pnode.config.site.home import Home, NetworkFolder
from p2pnode.errors import P2PNodeError
from p2pnode.node.endings.record import read_record
from p2pnode.outputs.export import FailureJson
from p2pnode.storage.homes.run_files import about, genesis_in
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.files import exists

_RUINOUS = "no better", "like a constant", "higher loss", "weights exploded", "worse than earlier", "rolled back"


def failure_of(files: Home) -> str | None:
    """Returns the cause and the remedy if the run with these files has failed, and otherwise None."""
    return read_record(files).cause


def failure_near(network: str | None, *paths: Path) -> str | None:
    """Returns a site and its failure in the run of this network, if a home in which these files lie knows of one.

    A file may also lie beside the homes, as the genesis of a testnet does.
    """
    for folder in dict.fromkeys(path.absolute().parent for path in paths):
        with suppress(P2PNodeError, OSError):  # A damaged home must not prevent the use of a model.
            # A testnet succeeds although the runs of its attackers fail, or those of a few absent nodes.
            if about(NetworkFolder(folder).summary).get("failures") == []:
                continue
            for files in _runs_in(folder, network):
                if failure := failure_of(files):
                    return f"{about(files.result).get('name', files.path.name)}: {failure}"
    return None


def _runs_in(folder: Path, network: str | None) -> Iterator[Home]:
    """Yields the files of each run that ends with this network, in the homes that this folder belongs to."""
    owner = Home(folder.parent.parent)
    if folder.parent == owner.runs and exists(owner.config):
        homes = [owner]
    elif exists(Home(folder).config):
        homes = [Home(folder)]
    elif exists(NetworkFolder(folder).genesis):
        homes = [home for home in map(Home, sorted(folder.iterdir())) if exists(home.config)]
    else:
        homes = []
    for run in (run for home in homes for run in Runs(home).all if not run.entry.deleted):
        for files in (run.files, *run.earlier_ends().values()):
            if (genesis := genesis_in(files.genesis)) is not None and genesis.network.hex() == network:
                yield files


def warn_of(failure: str | None) -> FailureJson:
    """Warns if a run has failed, and returns the entry that says so in the command's result."""
    if failure is None:
        return {}
    print_status("[yellow]warning[/]", f"this run has failed: {failure}")
    return {"failure": failure}


def warn_of_verdicts(files: Home) -> None:
    """Repeats the verdicts which say that the model of the run with these files may be useless."""
    for verdict in about(files.result).get("verdicts", ()):
        if verdict["kind"] in _RUINOUS:
            print_status("[yellow]warning[/]", verdict["text"])


def warn_of_file(model: Path) -> FailureJson:
    """Does as `warn_of` for a model's file, if a home that it lies in knows that its run has failed."""
    return warn_of(failure_near(about(model).get("network"), model))
