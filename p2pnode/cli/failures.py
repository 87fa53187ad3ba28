"""Finds out whether a run has failed, so that no command shows it as a success or as a mere stop.

A run that has reached its end has any failure in its result. A run that an error has ended before has no result, and
its failure is in the home's log. That failure lasts until the node takes part in the run again.

An export cannot tell how its run has ended: the members sign a model before each site judges it.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from p2pnode.cli.console import print_status
from p2pnode.config.site.home import Home, NetworkFolder
from p2pnode.errors import P2PNodeError
from p2pnode.findings import Finding
from p2pnode.monitoring.log import events_in, finding_of, read_log
from p2pnode.monitoring.run_warnings import OPENED, STARTED, networks_of
from p2pnode.outputs.export import FailureJson
from p2pnode.storage.homes.run_files import about, genesis_in
from p2pnode.storage.homes.runs import Runs

_FAILURES = ("failed", "halted")
"""These events of the log end a process with an error. A refusal is not among them, as it leaves the run as it was."""


def failure_of(files: Home) -> str | None:
    """Returns the cause and the remedy if the run with these files has failed, and otherwise None."""
    if files.result.exists():
        return str(about(files.result).get("failure") or "") or None
    return None if (error := logged_error(files)) is None else error.message


def last_error(home: Home) -> Finding | None:
    """Returns the error that has ended or refused the node's last start, in the run of the home's genesis."""
    return logged_error(home, (*_FAILURES, "refused"))


def logged_error(files: Home, events: tuple[str, ...] = _FAILURES) -> Finding | None:
    """Returns the last of these errors in the run with these files, unless the node has taken part in it since."""
    if (genesis := genesis_in(files.genesis)) is None:
        return None
    with suppress(P2PNodeError, OSError):  # The caller then says what it can without the log.
        # A log may have millions of lines, so only those that can matter are parsed.
        lines = (line for line in read_log(files.log) if '"error"' in line or OPENED in line or STARTED in line)
        networks, found, ours = networks_of(files, genesis), None, None
        for line in events_in(lines):
            if (event := line.get("event")) in (OPENED, STARTED):
                was_unnamed, ours = ours is None, str(line.get("network")) in networks
                if was_unnamed or (ours and event == STARTED):
                    found = None
            elif event in events and ours is not False:
                found = finding_of(line) or found
        if ours is None and found is not None:  # The log has lost the start of a long run, which is the present one.
            present = Runs(Home(files.path)).present
            return found if present is not None and present.entry.is_of(genesis) else None
        return found
    return None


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
    if folder.parent == owner.runs and owner.config.exists():
        homes = [owner]
    elif Home(folder).config.exists():
        homes = [Home(folder)]
    elif NetworkFolder(folder).genesis.exists():
        homes = [home for home in map(Home, sorted(folder.iterdir())) if home.config.exists()]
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


def warn_of_file(model: Path) -> FailureJson:
    """Does as `warn_of` for a model's file, if a home that it lies in knows that its run has failed."""
    return warn_of(failure_near(about(model).get("network"), model))
