"""The commands `members`: they let a home's node propose and approve changes of the network while it learns.

They neither sign nor connect. They write what the owner wants to the home, and read what its node wrote there.
"""

import asyncio
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import typer

from p2pnode.cli import options
from p2pnode.cli.console import print_result, print_status
from p2pnode.cli.tables import ID_DIGITS
from p2pnode.config.changes import (
    ChangeDocument,
    describe,
    extends,
    handover_risk,
    next_genesis,
    require_new_addresses,
    without_known_tokens,
)
from p2pnode.config.genesis import Genesis, Member, Training
from p2pnode.config.home import Home, load_genesis
from p2pnode.config.node_config import NodeConfig
from p2pnode.config.passphrase import passphrase_prompt
from p2pnode.config.settings import check
from p2pnode.config.settings.table import OPTIONS
from p2pnode.errors import ConfigError
from p2pnode.node.admission import admit
from p2pnode.storage import proposals as files
from p2pnode.storage.checkpoint import load_checkpoint
from p2pnode.storage.runs import Runs

commands = typer.Typer(help="Change the members, f or the schedule while the network learns.", no_args_is_help=True)

NewF = Annotated[
    int | None, typer.Option("--f", min=0, help="Nodes that may be Byzantine or offline; default: as now.")
]


@dataclass(frozen=True)
class _Network:
    """A home's network, as its node last knew it.

    Args:
        name: the home's member.
        run: the home with the files of this network's run; None if it has not begun.
        state: what the node wrote; None if it never did.
        wanted: the changes that the owner approves, by hash.
    """

    home: Home
    name: str
    genesis: Genesis
    run: Home | None
    state: files.Proposals | None
    wanted: dict[bytes, ChangeDocument]

    @property
    def proposals(self) -> dict[str, files.Proposal]:
        """The open proposals by hash, also those that the node has not taken up yet."""
        unseen = [files.Proposal(change=change) for change in self.wanted.values()]
        known = () if self.state is None else self.state.proposals
        found = {one.change.digest.hex(): one for one in (*unseen, *known)}
        network = self.genesis.network.hex()
        return {digest: one for digest, one in sorted(found.items()) if one.change.network == network}

    def missing_approvals(self, approved: Iterable[str]) -> int:
        """The number of members that must approve a change, besides these."""
        return max(0, self.genesis.committee.echo_quorum - len(set(approved)))

    def approve(self, change: ChangeDocument) -> None:
        """Let the node approve a change that is possible.

        Raises:
            ConfigError: if it is not, the home may not enter the next network, or a finished run gets no more steps.
                Nothing is written then.
        """
        if self.run is not None and self.run.result.exists() and not extends(self.genesis, change):
            last = load_checkpoint(self.run.checkpoint, self.genesis.first_network)
            if last is not None and last.step >= self.genesis.training.steps:
                raise ConfigError(
                    f"home {self.home.path}: the run has finished, so this would have no effect. Remedy: propose "
                    "it with more steps, as `--steps +100`"
                )
        following = next_genesis(self.genesis, change, self.genesis.first_step)
        if self.name not in change.remove:
            admit(self.home, NodeConfig.load(self.home.config), following)
        if risk := handover_risk(self.genesis, following):
            print_status("[yellow]note[/]", risk)
        files.approve(self.home, change)


def _open(folder: Path) -> _Network:
    home = Home(folder)
    config = NodeConfig.load(home.config)
    genesis = load_genesis(home, config)
    wanted = files.approved(home, lambda path, why: print_status("[yellow]note[/]", f"left out: {why}"))
    run = Runs(home).of(genesis)
    kept = None if run is None else run.files
    return _Network(home, config.name, genesis, kept, None if kept is None else files.load_proposals(kept), wanted)


@commands.command()
def propose(
    home: options.HomeFolder,
    add: Annotated[list[Path] | None, typer.Option(help="Card of a new member, from `keygen`.")] = None,
    remove: Annotated[list[str] | None, typer.Option(help="Name of a member that leaves.")] = None,
    replace: Annotated[
        list[Path] | None, typer.Option(help="New card of a member, with another key, address or relays.")
    ] = None,
    f: NewF = None,
    steps: Annotated[str | None, typer.Option(help="Steps of the whole run; or +N for N more.")] = None,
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
    network = _open(home)
    values = {
        "add": _cards(add),
        "remove": sorted(remove or ()),
        "replace": _cards(replace),
        "f": f,
        "steps": None if steps is None else _total(steps, network),
        "local_batch": local_batch,
        "momentum": momentum,
        "lr": _lr(network.genesis.training, lr, momentum),
        "lr_decay_every": lr_decay_every,
    }
    _propose(network, values, as_json=as_json)


@commands.command()
def leave(home: options.HomeFolder, f: NewF = None, as_json: options.AsJson = False) -> None:
    """Propose that this node leaves the network. Let it run until the others have approved that."""
    network = _open(home)
    _propose(network, {"remove": [network.name], "f": f}, as_json=as_json)


@commands.command()
def approve(
    home: options.HomeFolder,
    proposal: Annotated[str, typer.Argument(help="First digits of the proposal, as `members show` prints it.")],
    as_json: options.AsJson = False,
) -> None:
    """Approve another member's proposal. Read with `members show` what it would change."""
    network = _open(home)
    change = find_proposal(network.proposals, proposal).change
    network.approve(change)
    _print_approved("approved", network, change, as_json=as_json)


@commands.command()
def show(home: options.HomeFolder, as_json: options.AsJson = False) -> None:
    """Show the members, and the open proposals: what each would change, and who has approved it."""
    network = _open(home)
    if network.home.lock_owner_pid() is None:
        print_status("[yellow]note[/]", "the node is stopped. This is what it knew last")
    print_result(_summary(network), _text, as_json=as_json)


@commands.command("join")
def join_network(home: options.HomeFolder, passphrase_file: options.PassphraseFile = None) -> None:
    """Wait until the members have admitted this new node. Then it can run.

    The home needs the genesis of any member, also an old one.

    Examples:

      p2pnode keygen e --name e --address 192.0.2.5:9000

      cp a/genesis.json e/          # and a member proposes: members propose a --add e/card.json

      p2pnode members join e && p2pnode run e
    """
    from p2pnode.node.membership.joining import join

    told: list[str] = []

    def waiting() -> None:
        if not told:
            told.append("")
            print_status("[yellow]note[/]", "waits until enough members approve that this node joins")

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
            f"{prefix}: no proposal is open. Remedy: see in `p2pnode members show` whether it has taken effect"
        )
    what = f"{len(found)} open proposals begin" if found else "no open proposal begins"
    known = ", ".join(digest[:ID_DIGITS] for digest in found or proposals)
    raise ConfigError(f"{prefix}: {what} with it. Remedy: choose one of {known}")


def _cards(paths: Iterable[Path] | None) -> list[dict[str, Any]]:
    cards = [Member.load(path) for path in paths or ()]
    return [card.model_dump() for card in sorted(cards, key=lambda card: card.name)]


def _lr(training: Training, lr: float | None, momentum: float | None) -> float | None:
    """`--lr` is always that of torch's SGD. A genesis of the first release states the step size in its place."""
    following = training.momentum if momentum is None else momentum
    if not training.lr_is_step_size or (lr is None and momentum is None) or following >= 1:
        return lr
    return float(f"{(training.lr * (1 - training.momentum) if lr is None else lr) / (1 - following):.12g}")


def _total(steps: str, network: _Network) -> int:
    """The steps of the whole run. A proposal names them, so that it means the same whenever it is decided."""
    if not re.fullmatch(r"\+?[0-9]{1,10}", steps):
        raise ConfigError(f"--steps {steps}: not a number of steps. Remedy: write 2000, or +1000 for 1000 more")
    total = int(steps) + (network.genesis.training.steps if steps.startswith("+") else 0)
    taken = max(network.genesis.first_step, 0 if network.state is None else network.state.step)
    if total <= taken:
        raise ConfigError(f"--steps {steps}: the network has taken {taken}. Remedy: choose more, or +N for N more")
    return total


def _propose(network: _Network, values: dict[str, Any], *, as_json: bool) -> None:
    change = check(ChangeDocument, {"network": network.genesis.network.hex(), **values}, "the change")
    require_new_addresses(network.genesis, change)
    change = without_known_tokens(network.genesis, change)
    network.approve(change)
    _print_approved("proposed", network, change, as_json=as_json)


def _print_approved(what: str, network: _Network, change: ChangeDocument, *, as_json: bool) -> None:
    if network.home.lock_owner_pid() is None:
        print_status(
            "[yellow]note[/]", "the node is stopped. It sends the approval, and counts its peers', once it runs"
        )
    digest, told = change.digest.hex(), describe(network.genesis, change)
    known = network.proposals.get(digest)
    missing = network.missing_approvals([network.name, *(known.approved if known else ())])
    text = f"{what}  {digest[:ID_DIGITS]}: {'; '.join(told)}\n{_still_missing(missing)}"
    print_result({"proposal": digest, "changes": told}, lambda _: text, as_json=as_json)


def _still_missing(approvals: int) -> str:
    return (
        f"{approvals} more must approve" if approvals else "enough members approve; it takes effect within some steps"
    )


def _summary(network: _Network) -> dict[str, Any]:
    genesis = network.genesis
    return {
        "network": genesis.network.hex(),
        "step": None if network.state is None else network.state.step,
        "first_step": genesis.first_step,
        "steps": genesis.training.steps,
        "f": genesis.f,
        "members": [{"name": member.name, "address": member.where} for member in genesis.members],
        "proposals": [
            {
                "proposal": digest,
                "changes": describe(genesis, one.change),
                "approved": list(one.approved),
                "missing": network.missing_approvals(one.approved),
                "waits_for_node": one.change.digest in network.wanted and network.name not in one.approved,
            }
            for digest, one in network.proposals.items()
        ],
    }


def _text(found: dict[str, Any]) -> str:
    members = "\n         ".join(f"{member['name']}  {member['address']}" for member in found["members"])
    lines = [
        f"network  {found['network']}",
        f"steps    {found['first_step']} to {found['steps']}, f = {found['f']}",
        f"members  {members}",
    ]
    for one in found["proposals"]:
        lines.append(f"\nproposal {one['proposal'][:ID_DIGITS]}")
        lines += [f"  {change}" for change in one["changes"]]
        lines.append(f"  approved by {', '.join(one['approved']) or 'nobody yet'}; {_still_missing(one['missing'])}")
        if one["waits_for_node"]:
            lines.append("  this node has not sent its approval yet")
    return "\n".join(lines)
