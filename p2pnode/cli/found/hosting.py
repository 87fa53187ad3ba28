"""How `invite`, `next propose` and `members invite` print invitations, and answer the other sites."""

import asyncio
import ssl
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Annotated

import typer

from p2pnode.cli import options
from p2pnode.cli.console import answer, print_notes, print_status
from p2pnode.cli.found.address_notes import of_joined
from p2pnode.cli.found.command_lines import join_line
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.network.tls import server_context
from p2pnode.node.membership.founding.homes import Applicant
from p2pnode.node.membership.founding.invitation import Invitation
from p2pnode.node.membership.founding.messages import Request
from p2pnode.node.membership.founding.past import common_past, forgotten
from p2pnode.node.membership.founding.roll import Memory, Roll
from p2pnode.node.membership.founding.terms import Terms
from p2pnode.system.json_text import dump_json

_LATE_S = 5.0
"""After so long, the founder names the sites that have not fetched the genesis."""


@dataclass(frozen=True)
class Validity:
    """How long invitations hold."""

    expires: Annotated[float, typer.Option(min=0, max=24 * 366, help="Hours for which an invitation is valid.")] = 168
    renew: Annotated[list[str] | None, typer.Option(help="Revoke this site's invitation, and make a new one.")] = None

    @property
    def seconds(self) -> float:
        return 3600 * self.expires

    def renewed(self, sites: Sequence[str], option: str) -> tuple[str, ...]:
        """Raises `ConfigError` unless all are among the sites that this option names."""
        renewed = names_in(self.renew)
        if unknown := set(renewed) - set(sites):
            remedy = f"choose one of {', '.join(sites)}" if sites else "leave it out"
            raise ConfigError(
                f"--renew {min(unknown)}: no such {option}", remedy=remedy, code="invitation.unknown-site"
            )
        return renewed


@dataclass(frozen=True)
class Venue:
    """Where the sites meet the founder.

    Args:
        address, listen: its open port, as the sites know it and as it listens; None without one.
    """

    address: str | None
    listen: str | None
    relays: tuple[RelayUrl, ...]


def names_in(given: Sequence[str] | None) -> tuple[str, ...]:
    """The names of an option that may be repeated, and may list several."""
    return tuple(name for text in given or () for name in options.names(text))


def own_relay_url(card: Member, applicant: Applicant) -> str:
    """The URL of the relay that a member with an open port can serve; empty without one."""
    from p2pnode.network.relay.server import member_token

    secure = applicant.stored.get("relay_certificate") is not None
    return "" if card.address is None else RelayUrl(card.address, member_token(applicant.key), secure).text


def serve(
    applicant: Applicant,
    terms: Terms,
    memory: Memory,
    venue: Venue,
    ready: Callable[[], None],
    conclude: Callable[[Genesis], None],
    *known: Member,
    expected: Mapping[str, str] | None = None,
) -> Genesis:
    """Answer the sites until all have the genesis.

    Args:
        ready: is called once sites can connect.
        conclude: gets the genesis once all have accepted.
        known: cards that it must have.
        expected: the addresses of the invited sites, as far as the founder knows them.
    """
    from p2pnode.node.membership.founding.host import Host

    told: set[str] = set()

    def tell(name: str, what: str) -> None:
        if what == "reads" and name not in told:
            told.add(name)
            print_status("[bold]offered[/]", f"to {name}")
        elif what == "accepted":
            print_status("[green]accepted[/]", f"by {name}{_waiting(roll.undecided)}")
            if roll.undecided and (card := next(seat.card for seat in roll.memory.seats if seat.name == name)):
                print_notes(*of_joined(applicant.home, card, (expected or {}).get(name), is_final=False))
        elif what == "vacated":
            print_notes(
                f"the site that had joined as {name} has used another line now, so the line of {name} works again"
            )

    def compare(name: str, request: Request) -> dict[str, int]:
        print_notes(*forgotten(applicant.home, applicant.name, name, request.past))
        return common_past(applicant.home, request.key, terms.draft)

    is_running = terms.running is not None
    remember = partial(applicant.remember, invited=memory.seats[0].name if is_running else None)
    roll = Roll(terms, applicant.key.public_key, memory, remember, tell, applicant.has_had, compare)
    tls = server_context(applicant.home, terms.draft, applicant.key)
    tls.verify_mode = ssl.CERT_NONE  # each request proves its key
    host = Host(roll, applicant.key, tls, lambda: (applicant.home if is_running else applicant.offer).start)
    peers = {seat.card.address: seat.name for seat in memory.seats if seat.card is not None and seat.is_of_member}

    async def answer_all() -> Genesis:
        async with host.listening(venue.listen, venue.relays, print_notes, peers) if memory.seats else nullcontext():
            applicant.keep_offer()
            remember(roll.memory)
            roll.close_if_alone()
            ready()
            if roll.undecided:
                print_status("[bold]waiting[/]", f"for {', '.join(roll.undecided)}. After Ctrl-C, repeat the command")
            await host.until(lambda: roll.memory.final is not None)
            genesis = roll.final
            assert genesis is not None
            terms.require_kept(genesis, *known, ticket=roll.memory.ticket, shares=roll.memory.shares)
            conclude(genesis)
            late = asyncio.get_running_loop().call_later(_LATE_S, lambda: print_notes(_unconfirmed(roll)))
            await host.until(lambda: not roll.unconfirmed)
            late.cancel()
            return genesis

    return asyncio.run(answer_all())


def print_invitations(
    memory: Memory,
    founder: bytes,
    venue: Venue,
    terms: Terms,
    config: NodeConfig,
    addresses: Mapping[str, str] | None = None,
    *,
    as_json: bool,
) -> None:
    """Print the command of each invitation that no site has used. The last arguments are those of `join_line`."""
    unused = {
        one.name: Invitation(one.name, founder, bytes.fromhex(one.secret), one.expires, venue.address, venue.relays)
        for one in memory.seats
        if one.card is None
    }
    lines = {name: join_line(one, terms, config, (addresses or {}).get(name)) for name, one in unused.items()}
    if as_json:
        texts = {name: one.text for name, one in unused.items()}
        expires = {name: one.expires for name, one in unused.items()}
        print(
            dump_json({"invitations": texts, "commands": lines, "expires": expires, "terms": memory.terms}), flush=True
        )
    elif unused:
        until = date(min(one.expires for one in unused.values()))
        head = f"Send each site its line, and keep it from others. Each works once, until {until}."
        if terms.draft.training.is_of_tables and not config.script:
            head += "\nThe file after --table is that site's own table."
        answer.print("\n\n  ".join([head, *lines.values()]) + "\n", highlight=False, soft_wrap=True)


def date(seconds: int) -> str:
    return datetime.fromtimestamp(min(seconds, 2**37), UTC).strftime("%Y-%m-%d %H:%M UTC")


def _waiting(names: Sequence[str]) -> str:
    return f"; waiting for {', '.join(names)}" if names else ""


def _unconfirmed(roll: Roll) -> str:
    names = ", ".join(roll.unconfirmed)
    if roll.terms.running is not None:
        return f"{names} has accepted, but has not confirmed that it is ready, and must repeat its command"
    return (
        f"this home has the genesis, but {names} has not fetched it, and must repeat its command. If it shows the "
        "network's name already, press Ctrl-C"
    )
