"""The commands that check, watch and move a node: `doctor`, `status`, `top`, `move`, `unpack` and `replay`."""

import re
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from p2pnode.cli import options
from p2pnode.cli.console import answer, print_result, print_status
from p2pnode.cli.operate.finished import FinishedNode, finished_node
from p2pnode.cli.operate.top import EVERY_S, homes_of
from p2pnode.cli.operate.top import show as show_nodes
from p2pnode.cli.options import one_of
from p2pnode.cli.rendering import results
from p2pnode.cli.rendering.account import account_table
from p2pnode.cli.rendering.headlines import Headlines
from p2pnode.cli.rendering.node_status import final_status
from p2pnode.cli.rendering.node_status import status as status_table
from p2pnode.config.identity.passphrase import passphrase_prompt
from p2pnode.config.site.home import Home
from p2pnode.errors import EXIT_FAILED, ConfigError, P2PNodeError
from p2pnode.findings import Finding
from p2pnode.monitoring.client import NodeNotRunning, node_status, query_node
from p2pnode.monitoring.headlines import Observation, headlines
from p2pnode.monitoring.members.words import account_in
from p2pnode.node.endings.last_status import last_known
from p2pnode.node.endings.record import read_record
from p2pnode.node.endings.states import DIED
from p2pnode.outputs.status import StatusJson
from p2pnode.system.files import exists
from p2pnode.system.json_text import dump_json
from p2pnode.system.user_text import quoted

PROBES = {"live": "/healthz", "ready": "/readyz"}

commands = typer.Typer()


@commands.command()
def doctor(
    home: Annotated[
        Path | None,
        typer.Argument(help="The node's home folder. With --device, it is optional, and may be a GPU such as cuda:1."),
    ] = None,
    device: Annotated[
        bool, typer.Option("--device", help="Check only the GPU: train on it and on the CPU, compare, and time a step.")
    ] = False,
    patience: Annotated[float, typer.Option(min=0.1, help="Seconds to wait for each peer.")] = 3.0,
    passphrase_file: options.PassphraseFile = None,
    as_json: options.AsJson = False,
) -> None:
    """Check a node's files, keys, ports, disk, device and peers before it runs.

    Each problem comes with a remedy. Exit code 1 if the node cannot run.

    With --device, it checks the home's GPU, or else the first one, in about a minute. The report names no host, user
    or path, so it can go into a bug report. Exit code 1 if there is no GPU, or a check fails.

    Examples:

      p2pnode doctor a

      p2pnode doctor --device

      p2pnode doctor --device cuda:1
    """
    if device:
        findings = _examine_device(home)
    elif home is None:
        raise ConfigError(
            "HOME is missing", remedy="name a node's folder, or add --device to check a GPU", code="doctor.no-home"
        )
    else:
        from p2pnode.cli.operate.doctor import examine

        findings = examine(Home(home), patience, passphrase_prompt(passphrase_file))
    found = [finding.as_json() for finding in findings]
    print_result(found, lambda _: results.findings(found), as_json=as_json)
    if any(finding.verdict == "bad" for finding in findings):
        raise typer.Exit(EXIT_FAILED)


def _examine_device(given: Path | None) -> list[Finding]:
    """Returns the findings of `doctor --device` for a home, for the name of a device, or else for the first GPU."""
    from p2pnode.config.site.node_config import DEVICES, NodeConfig
    from p2pnode.testbed.device_check.report import Begun, examine_device

    def show(one: Begun) -> None:
        print_status("[bold]checking[/]", f"{one.number} of {one.of}: {one.code} {one.about}".rstrip())

    names = "auto" if given is None else str(given)
    if given is not None and names.isdecimal() and not exists(given):
        raise ConfigError(
            f"{names}: neither a home nor a device",
            remedy=f"name its kind too, as in cuda:{names}",
            code="doctor.no-home",
        )
    if given is not None and (exists(Home(given).config) or not re.fullmatch(DEVICES, names)):
        names = NodeConfig.load(Home(given).config).device
    print_status("[bold]checking[/]", "which GPUs torch finds")
    return examine_device(names, show)


@commands.command()
def move(
    home: options.HomeFolder,
    file: Annotated[Path, typer.Argument(help="File to write. It has the node's key, so keep it secret.")],
) -> None:
    """Move a stopped node's home into one file, to unpack it on another machine. The old home never runs again.

    After a crash, repeat the command.

    Example:

      p2pnode move a a.home
    """
    from p2pnode.storage.homes.moving import move as move_home

    move_home(Home(home), file)
    print_status("[green]moved[/]", f"into {file}. Copy it to one machine only, and run `p2pnode unpack` there")


@commands.command()
def unpack(
    file: Annotated[Path, typer.Argument(help="A file that `p2pnode move` wrote. It is used up.")],
    home: Annotated[Path, typer.Argument(help="New folder for the home; or the old one, to undo the move.")],
) -> None:
    """Make a home of a file that `p2pnode move` wrote. After a crash, repeat the command.

    Example:

      p2pnode unpack a.home a
    """
    from p2pnode.storage.homes.moving import unpack as unpack_home

    unpack_home(file, Home(home))
    print_status("[green]unpacked[/]", f"{home}. Adjust its node.toml, then run `p2pnode doctor {quoted(home)}`")


@commands.command()
def replay(
    file: Annotated[Path, typer.Argument(help="A file of a home's recordings.", show_default=False)],
    as_json: options.AsJson = False,
) -> None:
    """Run a recorded node's core again, and compare its decisions. Exit code 1 if one differs.

    A node with `record = true` in its node.toml writes a recording. The recording holds no vectors and no key.

    Example:

      p2pnode replay runs/testnet/node0/recordings/0.jsonl
    """
    from p2pnode.node.runtime.recording import replay as run_again

    done = run_again(file)
    text = f"the same {done.actions:,} actions after {done.calls:,} inputs"
    if done.difference is not None:
        line, recorded, found = done.difference
        text = f"line {line} differs:\n  recorded  {recorded}\n  now       {found}"
    print_result(asdict(done), lambda _: text, as_json=as_json)
    if done.difference is not None:
        raise typer.Exit(EXIT_FAILED)


@commands.command()
def status(
    home: options.HomeFolder,
    probe: Annotated[
        str | None, typer.Option(help="Check only whether the node is live or ready; exit code 1 if not.")
    ] = None,
    page: Annotated[
        bool, typer.Option("--page", help="Print the dashboard's address. For a stopped node, serve it until Ctrl-C.")
    ] = False,
    as_json: options.AsJson = False,
) -> None:
    """Show what a node does, and which peers it waits for. Exit code 1 if it does not run, or has finished.

    Of a node that has stopped, failed or died, it shows the last known state.

    Examples:

      p2pnode status a

      p2pnode status a --probe ready
    """
    place = Home(home)
    if page and (as_json or probe is not None):
        raise ConfigError(
            f"--page: not possible with {'--json' if as_json else '--probe'}",
            remedy="leave one of them out",
            code="command.usage",
        )
    try:
        if probe is not None:
            result = query_node(place, PROBES[one_of("probe", probe, PROBES)])
            print(dump_json(result))
            raise typer.Exit(0 if result.get("ready", True) else EXIT_FAILED)
        found = node_status(place)
    except NodeNotRunning as error:
        node = finished_node(place)
        why = _why_not_running(place, node, error)
        if probe is not None:
            raise why from None
        if page and last_known(place) is not None:
            from p2pnode.cli.operate.last_page import serve_last_known

            serve_last_known(place)
            return
        if page or not _print_ended(place, node, as_json=as_json):
            raise why from None
        raise typer.Exit(EXIT_FAILED) from None
    if page:
        print(f"http://{place.admin.read_text(encoding='utf-8').strip()}/")
    elif as_json:
        print_result(found, status_table, as_json=True)
    else:
        _print_status(place, found)


def _print_status(home: Home, found: StatusJson) -> None:
    answer.print(Headlines(headlines([Observation.of(found, home=home)])), soft_wrap=True)
    print_result(found, status_table, as_json=False)
    answer.print(account_table(account_in(found)))


def _print_ended(home: Home, node: FinishedNode | None, *, as_json: bool) -> bool:
    """Prints the result of a node that does not run, or else its last status. Returns False if it has left neither."""
    if node is not None and not as_json:
        answer.print(Headlines(headlines([node.observation])), soft_wrap=True)
        answer.print(final_status(node.name, node.result, home, node.record.script, node.kept_step))
        answer.print(account_table(account_in(node.result)))
        return True
    if (known := last_known(home)) is None or known[0]["run_state"] == "running":
        return False
    if as_json:
        print_result(known[0], str, as_json=True)
    else:
        _print_status(home, known[0])
    return True


def _why_not_running(home: Home, node: FinishedNode | None, error: NodeNotRunning) -> P2PNodeError:
    """Returns the error with what the home knows about the end of its node. The code stays that of `error`."""
    record, see = read_record(home), f"see {home.result}"
    if node is None and record.state == "running" and record.script is not None:
        text, remedy = f"the node of {home.path} has not started, and {record.script.description}", "wait for it"
    elif node is None:
        if (ended := record.last_error) is None:
            return error
        text = f"the node of {home.path} has ended{'' if ended is DIED else ' with an error'}: {ended.text}"
        remedy = ended.remedy or "remove the cause, and start it again. Its output has the details"
    elif record.failure is not None:
        stored = Finding.of("run.failed", "bad", record.failure)
        subject, usual = ("run", see) if record.cause else ("script", "correct it, and start it again")
        text, remedy = f"the {subject} of {home.path} has failed: {stored.text}", stored.remedy or usual
    elif record.state == "removed":
        text, remedy = f"the members have removed the node of {home.path} at step {node.step}", see
    else:
        text, remedy = f"the node of {home.path} has finished its run", see
    return P2PNodeError(text, remedy=remedy, code=error.code)


@commands.command()
def top(
    folders: Annotated[list[Path], typer.Argument(help="Homes, or folders of homes such as a testnet's.")],
    every: Annotated[float, typer.Option(min=0.1, help="Seconds between updates.")] = EVERY_S,
    once: Annotated[
        bool, typer.Option("--once", help="Print one table and exit; exit code 1 if no node answers.")
    ] = False,
    as_json: options.AsJson = False,
) -> None:
    """Watch the nodes of this machine: stalls, proofs, step, loss and late peers. It ends when they have finished.

    Examples:

      p2pnode top runs/testnet

      p2pnode top a b --once --json
    """
    show_nodes(homes_of(folders), answer, every, once=once, as_json=as_json)
