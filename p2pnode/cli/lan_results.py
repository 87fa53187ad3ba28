"""The program behind `scripts/lan results`, which copies a run's outcome out of the container's volume."""

import shutil
import time
from hashlib import file_digest
from pathlib import Path

import typer

from p2pnode.cli import app, run
from p2pnode.cli.console import answer, print_status
from p2pnode.cli.failures import failure_of
from p2pnode.cli.inspect import report
from p2pnode.cli.inspect.model import export
from p2pnode.cli.inspect.runs import RunNumber, chosen_run
from p2pnode.cli.options import HomeFolder
from p2pnode.config.site.home import Home
from p2pnode.errors import EXIT_FAILED, ConfigError, P2PNodeError, disk_errors
from p2pnode.export.trained_model import of_one_run
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.files import exists
from p2pnode.system.network_name import network_name
from p2pnode.system.user_text import quoted


def results(home: HomeFolder, run: RunNumber = None) -> None:
    """Write a run's model, genesis, report and proofs into the folder results-N, where N is the run's number.

    If the run has failed, or lacks its model or report, the command writes the rest, and ends with exit code 1.
    """
    files = of_one_run(Home(home)) if run is None else chosen_run(home, run, None)
    genesis = genesis_in(files.genesis)
    if genesis is None or (found := Runs(Home(home)).of(genesis)) is None:
        raise ConfigError(
            "this run has not begun",
            remedy=f"start it by `p2pnode run {quoted(home)}`, or choose an earlier one by --run",
            code="results.not-begun",
        )
    out = Home(Path(f"results-{found.number}"))  # The files have the same names as in a home.
    # A new home counts its runs from 1 again, and the folder may have the only copy of an earlier model.
    if (earlier := genesis_in(out.genesis)) is not None and earlier.first_network != genesis.first_network:
        raise ConfigError(
            f"{out.path.absolute()} has the results of another network, {network_name(earlier.network)}",
            remedy="rename that folder, and repeat the command",
            code="results.of-another-network",
        )
    _copy(files.genesis, out.genesis)
    _print("genesis", f"{out.genesis.absolute()}: network {network_name(genesis.network)}")
    checks, is_whole = _copy_proofs(files, out), True
    try:
        export(home, str(out.model.absolute()), run=found.number)
        checks.insert(0, _check_of_model(out))
    except P2PNodeError as error:
        print_status("[red]no model[/]", error)
        is_whole = False
    try:
        _print("report", str(report.write(home, out.report.absolute(), found.number)))
    except P2PNodeError as error:
        print_status("[red]no report[/]", error)
        is_whole = False
    if any(member.relays for member in genesis.members):
        _print("note", "the genesis has the secret URL of a relay, so give it only to people who may use that relay")
    if commands := [f"  {one}" for one in checks if one]:
        where = f"Copy {out.path} into the folder `files` of any clone, and run this there after `scripts/lan`."
        _print("verify", "\n".join([f"{where} If p2pnode is installed, run it as it stands.", *commands]))
    if not is_whole or failure_of(files):
        raise typer.Exit(EXIT_FAILED)


def _copy_proofs(files: Home, out: Home) -> list[str]:
    """Copies each proof with its own genesis, and returns the commands that verify the copies."""
    checks, ending = [], files.proof("").name
    for proof in sorted(files.evidence.glob(f"*{ending}")):
        member = proof.name.removesuffix(ending)
        genesis = files.proof_genesis(member)
        _copy(proof, out.proof(member))
        _copy(genesis if exists(genesis) else files.genesis, out.proof_genesis(member))  # An early release kept none.
        _print("proof", f"{out.proof(member).absolute()}: against {member}")
        checks.append(out.proof_command(member))
    return checks


def _check_of_model(out: Home) -> str:
    """Returns the command that verifies a signed model. For any other, it prints a digest, and returns no command."""
    if exists(out.model_certificate):
        return f"p2pnode verify-model {quoted(out.model)} --genesis {quoted(out.genesis)}"
    with out.model.open("rb") as model:
        digest = file_digest(model, "sha256").hexdigest()
    _print("sha256", f"{digest}: no quorum has signed these weights, so check a copy by `sha256sum`")
    return ""


def _copy(source: Path, target: Path) -> None:
    with disk_errors(target):
        target.parent.mkdir(exist_ok=True)
        shutil.copyfile(source, target)


def _print(label: str, text: str) -> None:
    answer.print(f"{label:<8} {text}", highlight=False, soft_wrap=True)


if __name__ == "__main__":
    app.command()(results)
    run(time.time())
