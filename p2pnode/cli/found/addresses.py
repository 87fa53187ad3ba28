"""The command `members address`, which corrects a member's address in one home."""

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from typing import Annotated

import typer

from p2pnode.cli import options
from p2pnode.cli.console import print_notes, print_result, print_status
from p2pnode.cli.found.address_notes import of_member
from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.monitoring.situation.advice import address_command
from p2pnode.node.membership.founding.homes import configure, negotiating
from p2pnode.node.membership.founding.invitation import is_address
from p2pnode.node.membership.network_creation import listen_for
from p2pnode.node.membership.relay_move import move_members
from p2pnode.system.files import exists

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
    with negotiating(place) if exists(place.founding) else nullcontext():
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
        print_notes(*(notes := of_member(place, load_genesis(place, config), config.name)))
        if not notes and len(new) == 1:
            print_status("[bold]next[/]", f"the others run {address_command(None, config.name, new[config.name])}")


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
        print_notes(f"the node listens at {listen} from its next start on{restart}")
