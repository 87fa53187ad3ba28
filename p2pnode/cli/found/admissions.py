"""The command `members invite`, and the part of `join` that waits for the members of a running network."""

import asyncio
import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import replace
from functools import cache, partial
from typing import Annotated

import typer

from p2pnode.cli import options
from p2pnode.cli.agreement import labelled, print_offer
from p2pnode.cli.console import print_notes, print_status
from p2pnode.cli.flags import flatten_options
from p2pnode.cli.found import founding, hosting
from p2pnode.cli.found.consent import Consent
from p2pnode.cli.found.hosting import Validity, Venue
from p2pnode.cli.found.network_view import KEY_DIGITS, NetworkView, NewF, Steps
from p2pnode.config.changes import ChangeDocument, describe
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.identity.passphrase import passphrase_prompt
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.settings import check
from p2pnode.config.site.home import load_member
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.node.membership.decisions import load_decision
from p2pnode.node.membership.founding.homes import Applicant, Application, negotiating
from p2pnode.node.membership.founding.invitation import Invitation
from p2pnode.node.membership.founding.regrouping import placeholder, require_names
from p2pnode.node.membership.founding.roll import Memory
from p2pnode.node.membership.founding.terms import Terms
from p2pnode.node.membership.network_creation import listen_for
from p2pnode.storage.homes.kept_models import file_digest
from p2pnode.system.files import exists

commands = typer.Typer()


@commands.command()
@flatten_options
def invite(
    *,
    home: options.HomeFolder,
    site: Annotated[str, typer.Option(metavar="NAME", help="The site to invite. A present member gets a new key.")],
    steps: Steps = None,
    f: NewF = None,
    relay: Annotated[
        list[str] | None,
        typer.Option(metavar="URL", help="The site's relay, where you meet it; default: the network's."),
    ] = None,
    address: Annotated[
        str | None, typer.Option(help="HOST:PORT of a spare open port at which you meet the site, without a relay.")
    ] = None,
    validity: Validity,
    passphrase_file: options.PassphraseFile = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print the invitation as a line of JSON, then the proposal.")
    ] = False,
) -> None:
    """Invite a site into the present run: print its invitation, and propose the change once it has accepted.

    The site runs `p2pnode join`, and the other members `members approve`. This node may keep running. A finished run
    needs --steps. Repeat the command to go on after Ctrl-C, or if another change came first.

    Examples:

      p2pnode members invite a --site e

      p2pnode members invite a --site e --steps +100
    """
    from p2pnode.node.membership.founding.proposals import relaying

    require_names("--site", [site])
    network, renewed = NetworkView.of(home), validity.renewed([site], "--site")
    if site == network.name:
        raise ConfigError(
            f"--site {site}: this is your own site", remedy="let another member invite it", code="invitation.own-site"
        )
    ask = passphrase_prompt(passphrase_file)
    load_member(network.home, network.genesis, network.name, ask)
    applicant = Applicant(network.home, network.name, ask)
    venue, relays = _venue(network, applicant, address, options.relay_urls(relay))
    settings = {"f": f, "steps": network.total_steps(steps)}
    planned = _change(network, placeholder(site, relays), settings)
    terms = _terms(network, network.following(planned, f"add --steps +100; or {_next(site)}")[0])
    rows = [*labelled("changes", describe(network.genesis, planned)), ("terms", terms.short_digest)]
    print_offer(terms.draft, network.config, rows)
    if planned.replace and network.genesis.f == 0:
        print_notes(f"f = 0: the change also needs the present node of {site}. If that is gone, {_next(site)}")
    with negotiating(applicant.home), ExitStack() as stack:
        memory = applicant.memory(site)
        final = None if memory.final is None else check(Genesis, memory.final, "the roll")
        if final is not None and (renewed or _is_settled(network, final, site)):
            memory, final = Memory(), None
        if final is not None and memory.seats[0].confirmed:
            print_notes(f"{site} has accepted its invitation already. For a new one, add --renew {site}")
        else:
            if final is not None and memory.terms != terms.digest:  # it may still come with that invitation
                memory = memory.model_copy(update={"final": None})
            if network.home.lock_owner_pid() is None and venue.listen is None:
                stack.enter_context(relaying(network.home, network.genesis, network.config, applicant.key))
            memory = memory.inviting(terms, [site], renewed, time.time(), validity.seconds)
            inviter = applicant.key.public_key
            ready = partial(hosting.print_invitations, memory, inviter, venue, terms, network.config, as_json=as_json)
            final = hosting.serve(applicant, terms, memory, venue, ready, lambda _: None)
        now = NetworkView.of(home)  # the members may have decided another change meanwhile
        change = _change(now, next(member for member in final.members if member.name == site), settings)
        following, _ = now.following(change, if_finished := "repeat the command with --steps +100")
        applicant.remember(applicant.memory(site).model_copy(update={"final": following.model_dump(mode="json")}), site)
        now.approve(change, if_finished)
    now.print_approved("proposed", change, as_json=as_json)


def await_admission(
    applicant: Applicant, ticket: Invitation, application: Application, consent: Consent
) -> tuple[Genesis, list[Finding]]:
    """As an invited site that holds its home: wait until the members have decided, and enter their network.

    Returns:
        Its genesis, and the gate's notes.

    Raises:
        As `Consent.review_decision`. The application stays.
    """
    from p2pnode.node.membership.joining import admission

    home, key = applicant.home, applicant.key
    trusted, running = (Genesis.checked(one, home.founding) for one in (application.trusted, application.running))
    offered = founding.staged(applicant.offer, Terms(Genesis.load(applicant.offer.genesis)))
    print_status("[bold]key[/]", f"{key.public_key.hex()[:KEY_DIGITS]}; the members see it when they approve")

    @cache
    def waiting() -> None:
        consent.require_named(application.terms)  # only a decision can bring other terms
        print_status("[bold]waiting[/]", "for the members to approve. After Ctrl-C, repeat the command")

    decisions, genesis = asyncio.run(admission(home, key, trusted, running, waiting))
    config = applicant.config(application.settings)
    agreed, notes = consent.review_decision(home, config, offered, replace(offered, draft=genesis))
    applicant.follow(trusted, decisions, application.settings)
    applicant.conclude(ticket, agreed, genesis)
    return genesis, notes


def _next(site: str) -> str:
    return f"invite it into the next experiment by `p2pnode next propose HOME --add {site}`"


def _change(network: NetworkView, card: Member, settings: Mapping[str, object]) -> ChangeDocument:
    is_member = any(member.name == card.name for member in network.genesis.members)
    return network.change({"replace" if is_member else "add": [card.model_dump()], **settings})


def _terms(network: NetworkView, following: Genesis) -> Terms:
    start = network.home.start
    if following.training.model is None or not exists(start):
        return Terms(following, running=network.genesis)
    return Terms(following, start.stat().st_size, file_digest(start), running=network.genesis)


def _venue(
    network: NetworkView, applicant: Applicant, address: str | None, given: tuple[str, ...]
) -> tuple[Venue, tuple[str, ...]]:
    """Where the inviter meets the site, and the site's relays. A running node has the home's port."""
    from p2pnode.network.routes import Routes

    genesis, config = network.genesis, network.config
    me = next(peer for peer in genesis.committee.members if genesis.members[peer].name == network.name)
    card = genesis.members[me]
    served = (hosting.own_relay_url(card, applicant),) if config.relay and card.address else ()
    relays = given or card.relays or served or next((one.relays for one in genesis.members if one.relays), ())
    listen = None if address is None else listen_for(applicant.card(address, ()).address)
    if not relays and address is None:
        if network.home.lock_owner_pid() is not None:
            raise ConfigError(
                "the network has no relay, and the running node has this site's port",
                remedy="give --address HOST:PORT of a second open port; or start `p2pnode relay`, and give --relay URL",
                code="invitation.no-address",
            )
        address, listen = card.address, config.listen
    routes = Routes(me, genesis, config, applicant.key)
    venue = Venue(address, listen, tuple(routes.localized(RelayUrl.parse(url)) for url in relays))
    return venue, () if genesis.vectors == "plain" else relays


def _is_settled(network: NetworkView, proposed: Genesis, site: str) -> bool:
    """Whether an earlier invitation is of another run, or has admitted its site."""
    genesis, card = network.genesis, next(member for member in proposed.members if member.name == site)
    if proposed.previous is None or proposed.first_network != genesis.first_network:
        return True
    if proposed.previous.network == genesis.network.hex():
        return False
    decided = None if network.run is None else load_decision(network.run, bytes.fromhex(proposed.previous.network))
    is_member = any(member.public_key == card.public_key for member in genesis.members)
    return is_member or decided is None or card.public_key.encode() in decided
