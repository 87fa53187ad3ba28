"""The commands `invite` and `join`: they make a network of sites that mail each other one string."""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli import options
from p2pnode.cli.agreement import Row, note_f, print_code, print_offer
from p2pnode.cli.console import print_notes, print_status
from p2pnode.cli.draft.data_options import Data
from p2pnode.cli.draft.drafting import draft_network
from p2pnode.cli.draft.scripts import script_notes
from p2pnode.cli.flags import flatten_options
from p2pnode.cli.found import founding, hosting
from p2pnode.cli.found.address_notes import of_abandoned_homes, of_founder, of_guest, of_joined
from p2pnode.cli.found.admissions import await_admission
from p2pnode.cli.found.consent import Consent
from p2pnode.cli.found.founding import JoiningSite
from p2pnode.cli.found.hosting import Validity
from p2pnode.cli.found.standing_attack import attack_rows
from p2pnode.cli.script_words import TakesScript, script_of
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.identity.passphrase import passphrase_prompt
from p2pnode.config.settings import check
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.findings import Finding
from p2pnode.network.own_address import foreign_address
from p2pnode.node.admission import admit
from p2pnode.node.membership.founding.homes import Applicant, Application, configure
from p2pnode.node.membership.founding.invitation import Invitation, is_address
from p2pnode.node.membership.founding.regrouping import placeholder, require_names
from p2pnode.node.membership.founding.terms import Terms
from p2pnode.node.membership.network_creation import genesis_of, listen_for
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.system.files import exists
from p2pnode.system.user_text import quoted

if TYPE_CHECKING:
    from p2pnode.node.membership.founding.guest import Guest

commands = typer.Typer()

_STILL_VALID = "The invitation stays valid"


@dataclass(frozen=True)
class Node:
    """Where a site's node is reached, and how its new key is stored."""

    address: Annotated[
        str | None, typer.Option(help="HOST:PORT at which the others reach this site, if it has an open port.")
    ] = None
    listen: Annotated[
        str | None, typer.Option(help="HOST:PORT to listen on; default: the same port on every interface.")
    ] = None
    relay: Annotated[list[str] | None, typer.Option(help="URL of a relay to listen at; repeat for each.")] = None
    seal: Annotated[bool, typer.Option("--seal", help="Encrypt a new key with a passphrase.")] = False
    passphrase_file: options.PassphraseFile = None

    def applicant(self, home: Home, name: str) -> Applicant:
        if self.listen is not None and self.address is None:
            raise ConfigError(
                "--listen: the others would not know of this port",
                remedy="add --address HOST:PORT",
                code="option.listen-without-address",
            )
        return Applicant(home, name, passphrase_prompt(self.passphrase_file))

    def enrol(self, applicant: Applicant, card: Member, settings: dict[str, object]) -> None:
        new = self.seal and not exists(applicant.home.key)
        applicant.enrol(card, settings, passphrase_prompt(self.passphrase_file, new=True)() if new else None)

    @property
    def settings(self) -> dict[str, object]:
        return {"listen": self.listen or listen_for(self.address)}


@commands.command(cls=TakesScript)
@flatten_options
def invite(
    *,
    context: typer.Context,
    home: Annotated[Path, typer.Argument(help="The founder's home folder; it is created if it is missing.")],
    site: Annotated[
        list[str], typer.Option(help="A site to invite, NAME or NAME=HOST:PORT; repeat for each, or give a list.")
    ],
    name: Annotated[str | None, typer.Option(help="The founder's name; default: that of its home.")] = None,
    node: Node,
    validity: Validity,
    f: options.F = 0,
    chosen: Choices,
    data: Data,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print the invitations as a line of JSON, then the result.")
    ] = False,
) -> None:
    """Found a network: print an invitation for each site, and wait until all have joined.

    The founder is a member, and its table or script gives the schema and the model. It needs --relay or --address.
    With --address alone, it relays for the sites that have no open port.

    Repeat the command to go on after Ctrl-C, or to change the network: open invitations stay valid.

    Examples:

      p2pnode invite a --site b,c,d --relay ws://192.0.2.9:7100/TOKEN --f 1 \\
        --table a.csv --target ill

      p2pnode invite a --site b=192.0.2.2:7000,c,d --address 192.0.2.1:7000 \\
        --f 1 -- python train.py
    """
    if node.address is None and not node.relay:
        raise ConfigError(
            "the sites could not reach the founder",
            remedy="give --relay URL, as `p2pnode relay` prints it, or --address HOST:PORT of an open port",
            code="invitation.no-address",
        )
    place, script = Home(home), script_of(context)
    known = NodeConfig.load(place.config).name if exists(place.key) else home.resolve().name
    applicant = node.applicant(place, name or known)
    addresses = _addresses(site, node.address)
    sites = [text.partition("=")[0] for text in hosting.names_in(site)]
    require_names("--site", sites)
    renewed = validity.renewed(sites, "--site")
    card = applicant.card(node.address, options.relay_urls(node.relay))
    drafted = draft_network(chosen, f, data, script, sites=1 + len(sites), founds=True, key=applicant.key, near=home)
    spec, plan, values = drafted.spec, drafted.plan, drafted.values
    own_relay = hosting.own_relay_url(card, applicant)
    relays = () if chosen.vectors == "plain" else card.relays or (own_relay,)
    members = sorted([card, *(placeholder(one, relays) for one in sites)], key=lambda member: member.name)
    draft = genesis_of(values, [member.model_dump() for member in members])
    settings = (
        founding.settings_for(draft, JoiningSite.of_founder(draft, chosen, spec, plan), place, script) | node.settings
    )
    config = applicant.config(settings)

    with applicant.held():
        offered = _founded(applicant, draft, chosen, renewed) or draft
        rows = [*attack_rows(place, offered), *founding.lost_script(applicant, config)]
        notes = [_with_other_ways(note) for note in admit(place, config, offered)]
        terms = founding.stage_terms(applicant, Terms(draft), spec, chosen)
        founding.check_own(applicant, terms.draft, config, plan)
        notes += script_notes(drafted.found, terms.draft, place, config)
        notes += of_founder(card, addresses.values())
        node.enrol(applicant, card, settings)
        print_offer(terms.draft, config, [*rows, ("terms", terms.short_digest)])
        print_notes(*notes)
        note_f(draft)
        if own_relay in relays:
            print_status("[bold]relay[/]", f"this node will relay at {card.address} for sites without an --address")
        memory = applicant.memory().inviting(terms, sites, renewed, time.time(), validity.seconds)
        genesis = founding.serve_terms(applicant, terms, memory, card, settings, as_json=as_json, addresses=addresses)
    for member in genesis.members:
        print_notes(*(differs := of_joined(place, member, addresses.get(member.name), is_final=True)))
        notes += differs
    founding.report(applicant, genesis, notes, as_json=as_json)


@commands.command(cls=TakesScript)
@flatten_options
def join(
    *,
    context: typer.Context,
    invitation: Annotated[str, typer.Argument(help="What `invite`, `next propose` or `members invite` printed.")],
    home: Annotated[Path | None, typer.Option(help="The node's home folder; default: the site's name.")] = None,
    site: JoiningSite,
    node: Node,
    consent: Consent,
    patience: founding.Patience = 10.0,
    as_json: options.AsJson = False,
) -> None:
    """Join a network by an invitation: check this site's data, agree, and wait until all sites have joined.

    It shows the network and all that will leave this site, and asks. Only your agreement uses up the invitation.
    In a run that has begun, it waits until the members have approved. Repeat the command to go on after Ctrl-C.

    Examples:

      p2pnode join p2pnode1_b_… --table b.csv

      p2pnode join p2pnode1_b_… -- python train.py
    """
    from p2pnode.node.membership.founding.guest import Guest

    ticket, script = Invitation.parse(invitation), script_of(context)
    applicant = node.applicant(_default_home(ticket.site) if home is None else Home(home), ticket.site)
    founding.load_rule(applicant, site)
    way = ticket.secret, ticket.founder, ticket.address, ticket.relays
    guest = Guest(applicant.key, *way, print_notes, large_start=consent.large_start)
    if (receipt := applicant.receipt(ticket)) is not None:
        genesis = load_genesis(applicant.home, config := NodeConfig.load(applicant.home.config))
        if genesis.first_network.hex() != receipt.network:
            raise ConfigError(
                "this home has used this invitation, for an earlier experiment",
                remedy="ask for a new one",
                code="invitation.already-used",
            )
        consent.require_named(receipt.terms)
        print_notes("this home has joined by this invitation already, and keeps its network")
        for own in (member for member in genesis.members if member.name == config.name):
            if foreign_address(node.address, [ticket.address]) is None:  # The line may be from before a correction.
                print_notes(*of_joined(applicant.home, own, node.address, is_final=True))
        named = founding.script_settings(genesis, script)
        if list(script) == config.script and not founding.script_is_gone(applicant.home):
            named.pop("script_dir", None)  # The command may be repeated in any folder, and the script stays in its own.
        if (changed := applicant.config(named)) != config:
            with applicant.held():
                configure(applicant.home, named)
        print_code(genesis, changed, config)
        if consent.policy:
            with applicant.held():
                admit(applicant.home, config, genesis)
                configure(applicant.home, consent.lasting_policy(genesis, config, ask=False))
        asyncio.run(guest.confirm(receipt.terms))
        founding.report(applicant, genesis, as_json=as_json)
        return
    if (application := applicant.application(ticket)) is not None:
        with applicant.held():
            application = _amended(applicant, application, site, node, consent, script)
            asyncio.run(guest.confirm(application.terms))
            genesis, notes = await_admission(applicant, ticket, application, consent)
        founding.report(applicant, genesis, notes, as_json=as_json)
        return
    replaced = _replaced(applicant.home, ticket, named=home is not None)
    terms = _offer(guest, ticket, patience)
    founder, place = _founder_and_place(terms.draft, ticket)
    inherited = place.relays if node.address is None or founder.relays else ()  # else the founder would relay
    if node.address is None and not (node.relay or inherited):
        raise ConfigError(
            f"this network is not relayed. {_STILL_VALID}",
            remedy="give --address HOST:PORT",
            code="option.address-missing",
        )
    card = applicant.card(node.address, tuple(dict.fromkeys([*options.relay_urls(node.relay), *inherited])))
    with applicant.held():
        settings = founding.settings_for(terms.draft, site, applicant.home, script) | node.settings
        config = applicant.config(settings)
        rows = [("from", f"{founder.name}, {founder.where}"), ("you", f"{card.name}, {card.where}"), *replaced]
        rows += [*_rows_of_return(terms, ticket.site, applicant.home), *founding.lost_script(applicant, config)]
        if applicant.former_name not in (None, card.name):
            rows.append(("replaces", f"the name {applicant.former_name}, under which this home had begun to join"))
        if terms.running is not None:
            applicant.trusted(terms.running)
        check_site = partial(founding.fetch_and_check, applicant, guest, terms, config, patience)
        kept = (
            f"{_STILL_VALID}. If the network must change, tell {founder.name}, who repeats its command with other "
            "options" + " or an edited --schema" * (terms.running is None)
        )
        told = founding.compare_past(applicant, guest, terms, founder, patience) + of_guest(card, founder)
        told += of_abandoned_homes(card.name) if home is None else []
        notes = consent.review(applicant.home, config, terms, rows, check_site, kept, told)
        settings |= consent.lasting_policy(terms.draft, config, ask=True)
        node.enrol(applicant, card, settings)
        genesis = founding.accept(applicant, guest, terms, card, founder)
        if terms.running is None:
            applicant.install(genesis, settings)
            applicant.conclude(ticket, terms.digest, genesis)
            asyncio.run(guest.confirm(terms.digest))
        else:
            application = applicant.apply(ticket, terms.digest, terms.running, settings)
            asyncio.run(guest.confirm(terms.digest))
            genesis, later = await_admission(applicant, ticket, application, consent)
            notes = list(dict.fromkeys([*notes, *later]))
    founding.report(applicant, genesis, notes, as_json=as_json)


def _addresses(sites: Sequence[str], own: str | None) -> dict[str, str]:
    """The addresses that the values of `--site` state, by the site's name."""
    addresses: dict[str, str] = {}
    for text in hosting.names_in(sites):
        name, has_address, address = text.partition("=")
        if not has_address:
            continue
        if not is_address(address):
            raise ConfigError(
                f"--site {text}: this is no address",
                remedy="write NAME=HOST:PORT, such as b=192.0.2.2:7000",
                code="option.invalid-address",
            )
        if address in (own, *addresses.values()):
            raise ConfigError(
                f"--site {text}: another member has this address",
                remedy="give each site its own host or port",
                code="card.address-taken",
            )
        addresses[name] = address
    return addresses


def _amended(
    applicant: Applicant,
    application: Application,
    site: JoiningSite,
    node: Node,
    consent: Consent,
    script: Sequence[str],
) -> Application:
    """With the settings of a repeated command. The site's card has gone to the members, and stays."""
    offered, before = Genesis.load(applicant.offer.genesis), applicant.config(application.settings)
    settings = application.settings | founding.settings_for(offered, site, applicant.home, script, after=offered)
    if (config := applicant.config(settings)) != before:
        founding.check_site(applicant, offered, config)
    print_code(offered, config, before)
    settings |= node.settings if node.listen else {}
    settings |= consent.lasting_policy(offered, config, ask=False)
    return application.model_copy(update={"settings": settings})


def _founded(applicant: Applicant, draft: Genesis, chosen: Choices, renewed: Sequence[str]) -> Genesis | None:
    """The network that this very command has made before."""
    if renewed or (values := applicant.memory().final) is None:
        return None
    final = check(Genesis, values, "the roll")
    return final if founding.repeats(final, draft, chosen) else None


def _with_other_ways(note: Finding) -> Finding:
    if note.code != "weaker.members-gone":
        return note
    return replace(
        note,
        remedy="to keep them, press Ctrl-C. `p2pnode next propose HOME --add NAME` invites a site into the next "
        "experiment, and `p2pnode members invite HOME --site NAME` into the present run",
    )


def _rows_of_return(terms: Terms, site: str, home: Home) -> list[Row]:
    """Tells a site that it enters a run that has begun, or takes the place of a member."""
    running, rows = terms.running, list[Row]()
    if running is not None:
        rows.append(("run", "has begun. This site takes part once the members have approved that"))
    if site in terms.renewed or (running is not None and any(one.name == site for one in running.members)):
        rows.append(("key", f"replaces that of the member {site}"))
        if terms.draft.training.privacy is not None and not exists(home.privacy):
            rows.append(("privacy", "a new home does not know what the earlier one has spent. Its budget comes on top"))
    return rows


def _default_home(name: str) -> Home:
    """The founder chose the name, so it must not lead into a folder that has another use."""
    home = Home(Path(name))
    if exists(home.path) and not (exists(home.config) or exists(home.founding)):
        raise ConfigError(
            f"{name} exists here, and is no home", remedy="name the home by --home FOLDER", code="home.name-taken"
        )
    return home


def _replaced(home: Home, ticket: Invitation, *, named: bool) -> list[Row]:
    """Tells of the network that the home would leave. Only the owner can choose a home of which the founder is no peer.

    Raises:
        ConfigError: if it is such a home, and the owner has not `named` it.
    """
    if not exists(home.genesis):
        return []
    present = genesis_in(home.genesis)
    members = () if present is None else present.members
    if not named and all(member.public_key != ticket.founder.hex() for member in members):
        raise ConfigError(
            f"{home.path} is the home of another network. {_STILL_VALID}",
            remedy=f"name a new home by --home FOLDER; or give --home {quoted(home.path)} to leave that network, "
            "and bring the home's key and data into this one",
            code="home.other-network",
        )
    which = "the network" if present is None else f"the network of {', '.join(member.name for member in members)}"
    return [("replaces", f"{which} in {home.path}, whose key and settings stay")]


def _offer(guest: Guest, ticket: Invitation, patience_s: float) -> Terms:
    from p2pnode.node.membership.founding.guest import NoAnswer

    try:
        return asyncio.run(guest.offer(patience_s))
    except NoAnswer as error:
        if time.time() >= ticket.expires:
            raise ConfigError(
                f"this invitation has expired, at {hosting.date(ticket.expires)}",
                remedy="ask the founder for a new one",
                code="invitation.expired",
            ) from error
        if error.obstacle_remedy is not None:
            mistyped = f"if the founder is not at {ticket.address}, let it correct its --address, and send a new line"
            raise P2PNodeError(
                f"the founder cannot be reached: {error}",
                remedy=f"{mistyped}. Otherwise " * error.may_be_a_move + error.obstacle_remedy,
                code="invitation.founder-unreachable",
            ) from error
        raise ConfigError(
            "the founder takes no invitations now: this one has been used and the network is complete, or its "
            f"command was stopped ({error})",
            remedy="ask the founder",
            code="invitation.founder-not-waiting",
        ) from error


def _founder_and_place(draft: Genesis, ticket: Invitation) -> tuple[Member, Member]:
    founder = next((one for one in draft.members if one.public_key == ticket.founder.hex()), None)
    place = next((one for one in draft.members if one.name == ticket.site), None)
    if founder is None or place in (None, founder):
        raise ConfigError(
            "the offer lacks the founder or this site",
            remedy="ask the founder for a new invitation",
            code="invitation.incomplete-offer",
        )
    assert place is not None
    return founder, place
