"""Tells of a wrong address while a network is made, and defines `members address`, which corrects one afterwards."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import Annotated

import typer

from p2pnode.cli import options
from p2pnode.cli.console import print_findings, print_result, print_status
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.monitoring.situation.advice import address_command
from p2pnode.network.own_address import foreign_address, foreign_address_in
from p2pnode.node.membership.founding.homes import configure, negotiating
from p2pnode.node.membership.founding.invitation import is_address
from p2pnode.node.membership.network_creation import listen_for
from p2pnode.node.membership.relay_move import move_members

commands = typer.Typer()


@commands.command("address")
def correct(
    home: options.HomeFolder,
    places: Annotated[list[str], typer.Argument(metavar="NAME=HOST:PORT", help="A member and its right address.")],
    as_json: options.AsJson = False,
) -> None:
    """Correct a member's address in this home. Each site does so, also the one that has moved; nobody needs to approve.

    It works during a run and between two runs. A running node dials the new address within seconds.

    Example:

      p2pnode members address a c=192.0.2.33:7000
    """
    place = Home(home)
    config = NodeConfig.load(place.config)
    place.require_active()
    # A command that waits for other sites would later write the addresses that it has read at its start.
    with negotiating(place) if place.founding.exists() else nullcontext():
        genesis = load_genesis(place, config)
        old = {member.name: member.address for member in genesis.members}
        new = _wanted(places, old)
        if config.name in new:
            _listen_at(place, config, old[config.name], new[config.name])
        files = [str(file) for file in move_members(place, genesis, new)]
    lines = [
        f"this home has {name} at {to} already"
        if old[name] == to
        else f"moved  {name} from {old[name] or 'its relay'} to {to}"
        for name, to in new.items()
    ]
    print_result({"addresses": new, "files": files}, lambda _: "\n".join(lines), as_json=as_json)
    if config.name in new:
        print_findings(notes := of_member(place, load_genesis(place, config), config.name))
        if not notes and len(new) == 1:
            print_status("[bold]next[/]", f"the others run {address_command(None, config.name, new[config.name])}")


def of_founder(card: Member, peers: Iterable[str]) -> list[Finding]:
    """Returns a note if the machine lacks the address that the founder is about to put into its invitations."""
    if (foreign := foreign_address(card.address, peers)) is None:
        return []
    repeat = f"repeat the command with `--address {foreign.suggestion}`, and send the new lines"
    return [foreign.note(card.name, f"if the address is wrong, press Ctrl-C, {repeat}")]


def of_guest(card: Member, founder: Member) -> list[Finding]:
    """Returns a note if the machine lacks the address with which a site is about to join."""
    if (foreign := foreign_address(card.address, [founder.address])) is None:
        return []
    remedy = (
        f"if this machine is not {card.name}, press Ctrl-C, and paste its own line. If only the address is wrong, "
        f"press Ctrl-C, and repeat the command with `--address {foreign.suggestion}`"
    )
    return [foreign.note(card.name, remedy)]


def of_member(home: Home, genesis: Genesis, name: str) -> list[Finding]:
    """Returns a note if the machine lacks the address that this genesis has for its site."""
    foreign = foreign_address_in(genesis, name)
    return [] if foreign is None else [foreign.note_for_member(name, home.path)]


def before_next_run(home: Home, present: Genesis, name: str) -> list[Finding]:
    """Returns the note of `of_member` for a command that holds the home, and must end before the correction."""
    notes = of_member(home, present, name)
    return [replace(one, remedy=f"{one.remedy}. Press Ctrl-C first, and repeat this command then") for one in notes]


def of_joined(home: Home, card: Member, expected: str | None, *, is_final: bool) -> list[Finding]:
    """Returns a note if a site has joined with another address than expected. It can join again until all have."""
    if expected in (None, card.address):
        return []
    remedy = f"let {card.name} press Ctrl-C, and repeat its command with `--address {expected}`"
    if is_final:
        remedy = f"run {address_command(home.path, card.name, expected)} at every site, each with its own home"
    text = f"{card.name} has joined as {card.where}, and not as {expected}"
    return [Finding("address.differs", "note", text, f"if that is a mistake, {remedy}")]


def of_proposal(home: Home, present: Genesis, draft: Genesis, name: str, proposer: str) -> list[Finding]:
    """Returns a note for each member that the proposer knows at another address. The home keeps its own addresses."""
    proposed, notes = {member.public_key: member.address for member in draft.members}, []
    for member in present.members:
        if (theirs := proposed.get(member.public_key)) in (None, member.address):
            continue
        who = "this site" if member.name == name else member.name
        remedy = f"if {who} is at {theirs}, run {address_command(home.path, member.name, theirs)} after this command"
        if member.address is not None:
            remedy += f". Otherwise let {proposer} run {address_command(None, member.name, member.address)}"
        text = f"{proposer} has {member.name} at {theirs}, and this home has it at {member.where}"
        notes.append(Finding("address.differs", "note", text, remedy))
    return notes


def _wanted(places: Sequence[str], known: Mapping[str, str | None]) -> dict[str, str]:
    """Returns the new addresses by name. Raises `ConfigError` unless the members can have them."""
    new: dict[str, str] = {}
    for text in places:
        name, _, address = text.partition("=")
        if not is_address(address) or address.startswith("HOST:"):
            raise ConfigError(
                f"{text}: this is no member with an address",
                remedy="write NAME=HOST:PORT, such as b=192.0.2.2:7000",
                code="option.invalid-address",
            )
        if name not in known:
            remedy = f"choose one of {', '.join(known)}"
            raise ConfigError(f"{name}: no such member", remedy=remedy, code="member.unknown")
        new[name] = address
    for name, address in new.items():
        if holders := [other for other, at in {**known, **new}.items() if at == address and other != name]:
            raise ConfigError(
                f"{name}={address}: {holders[0]} has this address",
                remedy=f"if {holders[0]} has moved too, add {holders[0]}=HOST:PORT to the command",
                code="card.address-taken",
            )
    return new


def _listen_at(home: Home, config: NodeConfig, old: str | None, new: str) -> None:
    """Lets `listen` follow the site's address, unless the owner has chosen it, as for a forwarded port."""
    listen = listen_for(new) if config.listen == listen_for(old) else new if config.listen == old else config.listen
    if listen != config.listen:
        configure(home, {"listen": listen})
        restart = ". Stop it, and start it again" * (home.lock_owner_pid() is not None)
        print_status("[yellow]note[/]", f"the node listens at {listen} from its next start on{restart}")
