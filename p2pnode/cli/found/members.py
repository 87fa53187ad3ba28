"""The commands `members`: they let a home's node propose and approve changes of the network while it learns.

They sign nothing. They write what the owner wants to the home, and read what its node wrote there.
"""

import asyncio
import re
import time
from collections.abc import Callable, Iterable
from dataclasses import replace as with_fields
from functools import cache, partial
from pathlib import Path
from typing import Annotated, TypedDict

import typer

from p2pnode.cli import options
from p2pnode.cli.console import print_notes, print_result, print_status
from p2pnode.cli.found import addresses, admissions
from p2pnode.cli.found.consent import has_terminal, require_yes
from p2pnode.cli.found.network_view import NetworkView, NewF, Steps, still_missing
from p2pnode.config.changes import ChangeDocument, describe
from p2pnode.config.genesis import Member
from p2pnode.config.identity.passphrase import passphrase_prompt
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.settings.table import OPTIONS
from p2pnode.config.site.home import Home, load_member
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.findings import FindingJson
from p2pnode.node.membership.founding.terms import SHORT_DIGITS
from p2pnode.node.membership.relay_move import genesis_to_move, move_relay, relay_to_replace
from p2pnode.node.membership.removals import removals
from p2pnode.outputs.account import RemovalJson
from p2pnode.storage import proposals as files
from p2pnode.system.network_name import network_name
from p2pnode.system.user_text import ID_DIGITS

commands = typer.Typer(
    name="members", help="Change the members, f or the schedule while the network learns.", no_args_is_help=True
)

_LOOK_EVERY_S = 0.2

_START_PROPOSER = "let its proposer start `p2pnode run`, and repeat this command"

_MORE_STEPS = "propose it with more steps, as `p2pnode members propose HOME … --steps +100`"


@commands.command()
def propose(
    home: options.HomeFolder,
    add: Annotated[list[Path] | None, typer.Option(help="Card of a new member, from `keygen`.")] = None,
    remove: Annotated[list[str] | None, typer.Option(help="Name of a member that leaves.")] = None,
    replace: Annotated[
        list[Path] | None, typer.Option(help="New card of a member, with another key, address or relays.")
    ] = None,
    f: NewF = None,
    steps: Steps = None,
    local_batch: Annotated[int | None, typer.Option(help="Samples per step and node.")] = None,
    momentum: Annotated[float | None, typer.Option(help="β in m ← βm + (1−β)g.")] = None,
    lr: Annotated[float | None, typer.Option(help="Learning rate, before its decay.")] = None,
    lr_decay_every: Annotated[int | None, typer.Option(help=OPTIONS["lr_decay_every"].setting.help)] = None,
    as_json: options.AsJson = False,
) -> None:
    """Propose a change to the other members, and approve it. It takes effect once enough of them approve it, too.

    The network goes on from its present model. A change that its recipe does not allow is refused.
    After the last step, each owner proposes the same further steps, and runs the node again.

    Examples:

      p2pnode members propose a --add e/card.json

      p2pnode members propose a --remove d --steps +1000
    """
    network = NetworkView.of(home)
    values = {
        "add": _cards(add),
        "remove": sorted(remove or ()),
        "replace": _cards(replace),
        "f": f,
        "steps": network.total_steps(steps),
        "local_batch": local_batch,
        "momentum": momentum,
        "lr": lr,
        "lr_decay_every": lr_decay_every,
    }
    change = network.change(values)
    network.approve(change, "propose it with more steps, as `--steps +100`")
    network.print_approved("proposed", change, as_json=as_json)


@commands.command()
def leave(home: options.HomeFolder, f: NewF = None, steps: Steps = None, as_json: options.AsJson = False) -> None:
    """Propose that this node leaves the network. Let it run until the others have approved that.

    After the last step, give the further --steps that the others take. To leave before the next experiment, do nothing:
    another member runs `p2pnode next propose HOME --remove NAME`.
    """
    network = NetworkView.of(home)
    change = network.change({"remove": [network.name], "f": f, "steps": network.total_steps(steps)})
    network.approve(
        change,
        "add --steps +100, if the others train on; else let one of them begin the next experiment by `p2pnode next "
        f"propose HOME --remove {network.name}`, which needs nothing of this site",
    )
    network.print_approved("proposed", change, as_json=as_json)


@commands.command()
def approve(
    home: options.HomeFolder,
    proposal: Annotated[str, typer.Argument(help="The 32 digits that its proposer or `members show` prints.")],
    patience: Annotated[float, typer.Option(min=0, help="Seconds to wait for a proposal that is not known.")] = 30.0,
    passphrase_file: options.PassphraseFile = None,
    as_json: options.AsJson = False,
) -> None:
    """Approve another member's proposal. Read with `members show` what it would change.

    With fewer than 32 digits, the command shows the change and asks, if it has a terminal.
    If this node is stopped, the command fetches the proposal from a member whose node runs.
    """
    network, prefix = NetworkView.of(home), proposal.lower()
    if re.fullmatch(f"[0-9a-f]{{{ID_DIGITS},64}}", prefix):
        network = _knowing(network, prefix, patience, passphrase_file)
    change = find_proposal(network.proposals, proposal).change
    network.approve(change, _MORE_STEPS, partial(_confirm, network, change, prefix))
    network.print_approved("approved", change, as_json=as_json)


commands.add_typer(admissions.commands)
commands.add_typer(addresses.commands)


@commands.command("relay")
def move(
    home: options.HomeFolder,
    url: Annotated[str, typer.Argument(metavar="NEW_URL", help="The whole URL that `p2pnode relay` prints now.")],
    old: Annotated[
        str | None, typer.Option("--from", metavar="OLD_URL", help="The relay that moved, if there are several.")
    ] = None,
    as_json: options.AsJson = False,
) -> None:
    """Point this home to a relay's new URL, while its node is stopped. Each site does so; nobody needs to approve.

    Example:

      p2pnode members relay a ws://192.0.2.10:7100/TOKEN
    """
    place = Home(home)
    NodeConfig.load(place.config)
    try:
        new = RelayUrl.parse(url.strip())
    except ValueError as error:
        raise ConfigError(
            f"NEW_URL: {error}", remedy="copy the whole URL that `p2pnode relay` prints", code="relay.invalid-url"
        ) from None
    if (pid := place.lock_owner_pid()) is not None:
        raise ConfigError(
            f"home {home}: process {pid} uses it, with the old relay",
            remedy="stop it, repeat this command, and start it again. A node goes on where it stopped",
            code="home.in-use",
        )
    with place.lock():
        former = relay_to_replace(genesis_to_move(place), new, old)
        changed = [str(file) for file in move_relay(place, former, new)]
    text = f"moved  from {former} to {new}" if changed else f"this home uses {new} already"
    print_result({"from": str(former), "to": str(new), "files": changed}, lambda _: text, as_json=as_json)


@commands.command()
def show(home: options.HomeFolder, as_json: options.AsJson = False) -> None:
    """Show the members, and the open proposals: what each would change, and who has approved it."""
    network = NetworkView.of(home)
    if network.home.lock_owner_pid() is None:
        print_notes("the node is stopped. This is what it knew last")
    print_result(_summary(network), _text, as_json=as_json)


@commands.command("join")
def join_network(home: options.HomeFolder, passphrase_file: options.PassphraseFile = None) -> None:
    """Wait until the members have admitted this new node. Then it can run.

    The home needs the genesis of any member, also an old one.

    Examples:

      p2pnode keygen e --name e --address 192.0.2.5:9000

      cp a/genesis.json e/

      # A member then proposes: members propose a --add e/card.json

      p2pnode members join e && p2pnode run e
    """
    from p2pnode.node.membership.joining import join

    @cache
    def waiting() -> None:
        print_notes("waits until enough members approve that this node joins")

    with Home(home).lock():
        genesis = asyncio.run(join(Home(home), passphrase_prompt(passphrase_file), waiting))
    print_status("[green]joined[/]", f"a network of {len(genesis.members)} members, from step {genesis.first_step} on")


def find_proposal(proposals: dict[str, files.Proposal], prefix: str) -> files.Proposal:
    """The proposal whose hash begins with these digits.

    Raises:
        ConfigError: if none or several do.
    """
    found = [digest for digest in proposals if digest.startswith(prefix.lower())]
    if len(found) == 1:
        return proposals[found[0]]
    if not proposals:
        raise ConfigError(
            f"{prefix}: no proposal is open",
            remedy=f"see in `p2pnode members show` whether it has taken effect. If not, {_START_PROPOSER}",
            code="proposal.none-open",
        )
    what = f"{len(found)} open proposals begin" if found else "no open proposal begins"
    known = ", ".join(digest[:SHORT_DIGITS] for digest in found or proposals)
    remedy = f"choose one of {known}" + f". For another one, {_START_PROPOSER}" * (not found)
    raise ConfigError(f"{prefix}: {what} with it", remedy=remedy, code="proposal.no-single-match")


def _confirm(network: NetworkView, change: ChangeDocument, prefix: str) -> None:
    """A Byzantine member can search for another change with the same few digits, and deliver that one first."""
    if len(prefix) >= SHORT_DIGITS:
        return
    if not has_terminal():
        text = f"{len(prefix)} digits may also fit another change, which a Byzantine member has made for them"
        raise ConfigError(text, remedy=f"give all {SHORT_DIGITS} digits", code="proposal.few-digits")
    told = "; ".join(describe(network.genesis, change))
    print_status("[bold]proposal[/]", f"{change.digest.hex()[:SHORT_DIGITS]}: {told}")
    require_yes("Do you approve?", "The home stays as it is")


def _cards(paths: Iterable[Path] | None) -> list[dict[str, object]]:
    cards = [Member.load(path) for path in paths or ()]
    return [card.model_dump() for card in sorted(cards, key=lambda card: card.name)]


def _knowing(network: NetworkView, prefix: str, patience_s: float, passphrase_file: Path | None) -> NetworkView:
    """Returns the network once it has this proposal, if that arrives in time. A stopped node cannot hear of it."""
    home, genesis, deadline = network.home, network.genesis, time.monotonic() + patience_s

    @cache
    def waiting() -> None:
        print_status("[bold]waiting[/]", f"for the proposal {prefix}; its proposer's node must run")

    while not any(digest.startswith(prefix) for digest in network.proposals):
        if network.genesis.network != genesis.network:
            break
        if home.lock_owner_pid() is None:
            return _fetching(network, prefix, max(0, deadline - time.monotonic()), passphrase_file, waiting)
        if time.monotonic() >= deadline:
            break
        waiting()
        time.sleep(_LOOK_EVERY_S)
        network = NetworkView.of(home.path)
    return network


def _fetching(
    network: NetworkView, prefix: str, patience_s: float, passphrase_file: Path | None, waiting: Callable[[], None]
) -> NetworkView:
    from p2pnode.node.membership.approvals import fetch_changes
    from p2pnode.node.membership.founding.proposals import relaying

    home, genesis, config = network.home, network.genesis, network.config
    key = load_member(home, genesis, config.name, passphrase_prompt(passphrase_file))[1]
    with relaying(home, genesis, config, key):
        found = asyncio.run(fetch_changes(home, genesis, config, key, prefix, patience_s, waiting))
    if not found:
        raise ConfigError(
            f"{prefix}: no running member has this proposal",
            remedy=f"{_START_PROPOSER}. If the others have approved it without you, just run this node",
            code="proposal.not-at-any-peer",
        )
    return with_fields(network, wanted=network.wanted | {change.digest: change for change in found})


class MemberJson(TypedDict):
    """A member of the network."""

    name: str
    address: str
    """Its address and relays, without their secrets."""


class OpenProposalJson(TypedDict):
    """A change of the network that has not taken effect."""

    proposal: str
    """The digest of the change."""
    changes: list[str]
    """What it would do, in words."""
    weakens: list[FindingJson]
    """How the next network would protect this site less."""
    notes: list[FindingJson]
    """What another number of steps would do to the learning rates."""
    approved: list[str]
    """The members that have approved it."""
    missing: int
    """The number of approvals that it still needs."""
    waits_for_node: bool
    """Whether this site's owner has approved it, but the node has not sent that yet."""


class MembersJson(TypedDict):
    """What `members show --json` prints. Keys without a description are as in a node's status."""

    network: str
    step: int | None
    """The step that the node last recorded; None if it has recorded none."""
    first_step: int
    steps: int
    f: int
    members: list[MemberJson]
    removed: list[RemovalJson]
    """The members that the others have removed during this run."""
    proposals: list[OpenProposalJson]


def _summary(network: NetworkView) -> MembersJson:
    genesis = network.genesis
    return {
        "network": genesis.network.hex(),
        "step": None if network.state is None else network.state.step,
        "first_step": genesis.first_step,
        "steps": genesis.training.steps,
        "f": genesis.f,
        "members": [{"name": member.name, "address": member.where} for member in genesis.members],
        "removed": [] if network.run is None else removals(network.run, genesis),
        "proposals": [
            {
                "proposal": digest,
                "changes": describe(genesis, one.change),
                "weakens": [note.as_json() for note in network.weakened_by(one.change)],
                "notes": [note.as_json() for note in network.rate_notes(one.change)],
                "approved": list(one.approved),
                "missing": network.missing_approvals(one.approved),
                "waits_for_node": one.change.digest in network.wanted and network.name not in one.approved,
            }
            for digest, one in network.proposals.items()
        ],
    }


def _text(found: MembersJson) -> str:
    members = "\n         ".join(f"{member['name']}  {member['address']}" for member in found["members"])
    lines = [
        f"network  {network_name(found['network'])}",
        f"steps    {found['first_step']} to {found['steps']}, f = {found['f']}",
        f"members  {members}",
        *(f"removed  {one['name']}, after step {one['step']}" for one in found["removed"]),
    ]
    for one in found["proposals"]:
        lines.append(f"\nproposal {one['proposal'][:SHORT_DIGITS]}")
        lines += [f"  {change}" for change in one["changes"]]
        for note in one["weakens"]:
            label = "this node would refuse the next network, and exit" if note["verdict"] == "bad" else "note"
            lines.append(f"  {label}: {note['text']}")
        lines += [f"  note: {note['message']}" for note in one["notes"]]
        lines.append(f"  approved by {', '.join(one['approved']) or 'nobody yet'}; {still_missing(one['missing'])}")
        if one["waits_for_node"]:
            lines.append("  this node has not sent its approval yet")
    return "\n".join(lines)
