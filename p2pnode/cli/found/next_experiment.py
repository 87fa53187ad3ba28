"""The commands `next`: another experiment, by one proposal and one approval at each site."""

import asyncio
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from p2pnode.cli import options
from p2pnode.cli.agreement import forgotten_script, labelled, note_f, print_offer
from p2pnode.cli.console import print_notes, print_status
from p2pnode.cli.draft import continuation, inheritance
from p2pnode.cli.draft.data_options import Data
from p2pnode.cli.draft.drafting import draft_network
from p2pnode.cli.draft.scripts import script_notes
from p2pnode.cli.flags import flatten_options
from p2pnode.cli.found import address_notes, founding, left_out_proposal
from p2pnode.cli.found.consent import Consent
from p2pnode.cli.found.founding import JoiningSite
from p2pnode.cli.found.hosting import Validity
from p2pnode.cli.found.network_view import NewF
from p2pnode.cli.found.regrouping import Members, Seating, member_rows
from p2pnode.cli.found.standing_attack import attack_rows
from p2pnode.cli.script_words import TakesScript, script_of
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.passphrase import passphrase_prompt
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.settings.table import OPTIONS, inherited
from p2pnode.config.site.home import Home, load_genesis, load_member
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.node.admission import admit
from p2pnode.node.membership.founding.homes import Applicant
from p2pnode.node.membership.founding.past import unused_seed
from p2pnode.node.membership.founding.regrouping import with_known_cards
from p2pnode.node.membership.founding.terms import changes
from p2pnode.node.task_code import needs_code, script_folder
from p2pnode.sitedata.privacy_record import read_privacy
from p2pnode.sitedata.schema_file import schema_text
from p2pnode.training.tasks import registry

commands = typer.Typer(
    name="next", help="Begin the next experiment, with the same members or others.", no_args_is_help=True
)

_OF_NO_EXPERIMENT = {"home", "passphrase_file", "as_json", "expires"}
"""These arguments of `propose` say nothing about the experiment."""


@commands.command(cls=inheritance.DropsOptions)
@flatten_options
def propose(
    *,
    context: typer.Context,
    home: options.HomeFolder,
    fresh: Annotated[bool, typer.Option("--fresh", help="Give options that you leave out their defaults.")] = False,
    continued: continuation.Continue = False,
    kept: continuation.FromKept = None,
    members: Members,
    validity: Validity,
    f: NewF = None,
    chosen: Choices,
    data: Data,
    passphrase_file: options.PassphraseFile = None,
    as_json: options.AsJson = False,
) -> None:
    """Propose the next experiment, as any member can, and wait until every other site has approved it.

    Options that you leave out stay as they are in the present experiment; --no-OPTION drops one, such as
    --no-clip. The home's script stays too. If you name a script, or another task, model, recipe or --privacy, the
    steps, batch and rates take their defaults again. A script that you name also resets each --setting. With masks,
    each run gets a new seed. Each home keeps its earlier runs. --add prints an invitation for `p2pnode join`.
    --leave-one-out alone adds its runs to a finished one.

    Examples:

      p2pnode next propose a --continue

      p2pnode next propose a --kept best --add e --remove d

      p2pnode next propose a --setting lr=0.03 --steps 100 -- python train.py
    """
    applicant, present, config = _open(Home(home), passphrase_file)
    script, regrouping = script_of(context), members.regrouping()
    given, dropped = inheritance.given_of(context), inheritance.dropped_of(context)
    if given - _OF_NO_EXPERIMENT == {"leave_one_out"} and not (script or dropped):
        first = left_out_proposal.first_run(applicant.home, present)
        if first is not None:
            print_notes(*address_notes.before_next_run(applicant.home, present, config.name))
            left_out_proposal.propose(applicant, present, first, validity, as_json=as_json)
            return
    same_task = not (fresh or script or given & {"task", "target", "schema"})
    chosen |= {"given": given}
    if not fresh:
        chosen |= inherited(present.up_to_date.choices, chosen, dropped)
    keeps = same_task and chosen.recipe == present.recipe.name and "model" not in given
    if not fresh and inheritance.outdates_schedule(present, chosen, dropped, same_training=keeps):
        chosen, keeps = inheritance.without_schedule(present, chosen), False
    if keeps:
        chosen, keeps = inheritance.with_method(present, chosen)
    if not keeps:
        chosen = inheritance.without_wishes(present, chosen)
    if chosen.secure_aggregation and "seed" not in given:  # other batches and weights, where the seed draws them
        chosen |= {"seed": unused_seed(applicant.home, present.seed)}
    command, script_dir, refitted, stated = script, None, set[str](), chosen.setting or {}
    if same_task and config.script and needs_code(present, config):
        command, script_dir = tuple(config.script), script_folder(applicant.home, config)
        chosen |= {"setting": (present.training.setting or {}) | stated or None}
        if keeps and inheritance.refits_rounds(present, chosen, given | dropped):
            refitted = {"steps"}
        elif keeps and "steps" not in given | dropped:  # The script's wishes follow from the number of rounds.
            chosen |= {"steps": present.training.steps}
    if command and "balance" not in given:  # The script decides, by whether it calls `p2pnode.balance`.
        chosen |= {"balance": None}
    with applicant.held(), TemporaryDirectory(dir=applicant.home.founding) as folder:
        if same_task:
            chosen, data = _present_task(applicant.home, present, config, chosen, data, Path(folder), dropped)
        chosen, data = _with_own_data(applicant.home, config, command, chosen, data)
        sites = 0 if keeps else len({one.name for one in present.members} - regrouping.lost) + len(regrouping.add)
        spent = (present.training.privacy or 0.0) if read_privacy(applicant.home)[1] else 0.0
        f = present.f if f is None else f
        make = partial(
            draft_network,
            f=f,
            data=data,
            script=command,
            sites=sites,
            spent=spent,
            key=applicant.key,
            near=Path(folder),
            script_dir=script_dir,
        )
        model = continuation.trained_start(applicant.home, chosen, continued=continued, kept=kept)
        chosen, drafted = continuation.draft_next(
            applicant.home, present, chosen, command, Path(folder), make, model=model, same_task=same_task
        )
        spec, plan, values = drafted.spec, drafted.plan, drafted.values
        if command and not script:  # Other sites may train this task by `--task`, which must have the task's name.
            values["training"]["task"] = present.training.task
        if keeps:
            values["training"] |= inheritance.kept_schedule(present.up_to_date, chosen, dropped | refitted)
        repeats = partial(founding.repeats, present, chosen=chosen)
        seating = Seating(applicant, present, regrouping, validity, values, repeats)
        draft, card = seating.draft, seating.card
        inheritance.require_dropped(present, draft, dropped)
        site = JoiningSite.of_founder(draft, chosen, spec, plan)
        settings = founding.settings_for(draft, site, applicant.home, script, after=present)
        changed = applicant.config(settings)
        rows = attack_rows(applicant.home, draft)
        notes = admit(applicant.home, changed, draft)
        inheritance.note_shares(present, draft, given, script=bool(script))
        terms = founding.stage_terms(applicant, seating.terms, spec, chosen)
        continuation.guard_first_sum(applicant.home, terms)
        if (memory := seating.memory(terms)).final is None:
            _require_new(applicant, terms.draft, moves=bool(regrouping.relays), has_script=bool(command))
        founding.check_own(applicant, terms.draft, changed, plan)
        notes += script_notes(drafted.found, terms.draft, applicant.home, changed)
        notes += inheritance.unshared_changes(drafted.found, terms.draft, stated, config.script, script)
        notes += address_notes.before_next_run(applicant.home, present, config.name)
        rows += [*member_rows(seating.before, terms), *labelled("changes", _changes(present, terms.draft))]
        print_offer(terms.draft, changed, [*rows, *forgotten_script(config, changed), ("terms", terms.short_digest)])
        print_notes(*notes)
        note_f(draft)
        if seating.is_repeated and regrouping.add:
            print_notes(f"this home has that network already. For a new invitation, add --renew {regrouping.add[0]}")
        if founding.must_relay(applicant, card, draft) and not config.relay:
            print_status("[bold]relay[/]", f"this node will relay at {card.address} for sites without an open port")
        genesis = founding.serve_terms(
            applicant, terms, memory, card, settings, as_json=as_json, former_relays=seating.former_relays
        )
    founding.report(applicant, genesis, notes, as_json=as_json)


@commands.command(cls=TakesScript)
@flatten_options
def approve(
    *,
    context: typer.Context,
    home: options.HomeFolder,
    proposer: Annotated[
        str | None, typer.Option("--from", help="The member whose proposal you mean; default: the one that has one.")
    ] = None,
    relay: Annotated[
        list[str] | None, typer.Option(metavar="URL", help="Look for the proposer at this relay, too.")
    ] = None,
    site: JoiningSite,
    consent: Consent,
    patience: founding.Patience = 60.0,
    passphrase_file: options.PassphraseFile = None,
    as_json: options.AsJson = False,
) -> None:
    """Approve another member's proposal: check this site's data, agree, and wait until all sites have approved.

    It shows what changes and all that will leave this site, and asks. Repeat the command to go on after Ctrl-C.

    Example:

      p2pnode next approve b
    """
    from p2pnode.node.membership.founding.proposals import find_proposal, relaying

    applicant, present, config = _open(Home(home), passphrase_file)
    script = script_of(context)
    founding.load_rule(applicant, site)
    others = [member for member in present.members if member.name != config.name]
    if not (asked := [member for member in others if proposer in (None, member.name)]):
        names = ", ".join(member.name for member in others) or "none"
        raise ConfigError(
            f"--from {proposer}: no such other member", remedy=f"choose one of {names}", code="member.unknown"
        )
    relays = [RelayUrl.parse(url) for url in options.relay_urls(relay)]
    print_notes(*address_notes.before_next_run(applicant.home, present, config.name))
    with applicant.held(), relaying(applicant.home, present, config, applicant.key):
        search = partial(find_proposal, present, config, applicant.key, asked, patience, print_notes, relays)
        member, guest, terms = asyncio.run(search(large_start=consent.large_start, home=home))
        as_known = partial(with_known_cards, present.members, terms, needed=(config.name, member.name))
        as_known(terms.draft)
        settings = founding.settings_for(terms.draft, site, applicant.home, script, after=present)
        changed = applicant.config(settings)
        rows = [("from", member.name), *member_rows(present.members, terms)]
        rows += labelled("changes", _changes(present, terms.draft) or ["none"] * (len(rows) == 1))
        rows += forgotten_script(config, changed)
        check_site = partial(founding.fetch_and_check, applicant, guest, terms, changed, patience)
        told = founding.compare_past(applicant, guest, terms, member, patience)
        told += address_notes.of_proposal(applicant.home, present, terms.draft, config.name, member.name)
        notes = consent.review(applicant.home, changed, terms, rows, check_site, "The home stays as it is", told)
        settings |= consent.lasting_policy(terms.draft, changed, ask=False)
        genesis = as_known(founding.accept(applicant, guest, terms, None))
        applicant.install(genesis, settings)
        applicant.conclude(None, terms.digest, genesis)
        asyncio.run(guest.confirm(terms.digest, for_all=config.relay))
    founding.report(applicant, genesis, notes, as_json=as_json)


def _open(home: Home, passphrase_file: Path | None) -> tuple[Applicant, Genesis, NodeConfig]:
    config, ask = NodeConfig.load(home.config), passphrase_prompt(passphrase_file)
    genesis = load_genesis(home, config)
    load_member(home, genesis, config.name, ask)
    return Applicant(home, config.name, ask), genesis, config


def _present_task(
    home: Home, genesis: Genesis, config: NodeConfig, chosen: Choices, data: Data, folder: Path, dropped: set[str]
) -> tuple[Choices, Data]:
    """The options that name the present task and schema. The schema's file goes into `folder`."""
    training = genesis.training
    if training.data is not None and not (data.columns or data.classes):
        data = replace(data, schema=folder / "schema.toml")
        schema = training.data
        is_private = training.is_of_tables and chosen.privacy is not None
        if ("standardize" in dropped or is_private) and schema.statistics == "agreed":
            schema = schema.model_copy(update={"statistics": None})
        (folder / "schema.toml").write_text(schema_text(schema), encoding="utf-8")
    if training.is_of_tables or (config.script and needs_code(genesis, config)):
        return chosen, data
    if config.task is None and training.task not in registry.known():
        raise ConfigError(
            f"the code of {training.task} is not known here",
            remedy="end the command with `-- python SCRIPT`, or give --task FILE.py:NAME",
            code="task.code-not-given",
        )
    chosen |= {"task": config.task or training.task}
    return chosen, data


def _with_own_data(
    home: Home, config: NodeConfig, script: tuple[str, ...], chosen: Choices, data: Data
) -> tuple[Choices, Data]:
    """The options, with the data that the home knows."""
    of_tables = data.target is not None or (
        data.schema is not None and not script and not OPTIONS["task"].in_use(chosen)
    )
    if of_tables and not data.table and config.table is not None:
        table, test = (file and [home.path / Path(file).expanduser()] for file in (config.table, config.test_table))
        data = replace(data, table=table or None, test_table=test or None, confirm=data.confirm or config.confirm)
        data = replace(data, decimal=data.decimal or config.decimal, encoding=data.encoding or config.encoding)
    elif not (of_tables or script) and chosen.data_dir is None and config.data_dir is not None:
        chosen |= {"data_dir": Path(config.data_dir)}
    return chosen, data


def _changes(present: Genesis, draft: Genesis) -> list[str]:
    """A new run continues no network, so the present one's link to its predecessor is not a term that changes.

    Nor is the site that a run leaves out. The offer describes such runs in a line of their own.
    """
    unchanged: dict[str, object] = {"previous": None, "left_out": draft.left_out}
    unchanged |= {} if draft.left_out is None else {"leave_one_out": True}
    return changes(present.model_copy(update=unchanged), draft)


def _require_new(applicant: Applicant, draft: Genesis, *, moves: bool, has_script: bool) -> None:
    if applicant.has_had(draft):
        home = applicant.home
        alone = "; or only move the relay, by `p2pnode members relay HOME URL` at each site" * moves
        option = (
            "--setting NAME=VALUE, for a value that the script reads by p2pnode.setting" if has_script else "--seed"
        )
        raise ConfigError(
            f"{home.path} has had this very experiment"
            + ". A script's code and arguments are no part of it" * has_script,
            remedy=f"change an option, such as {option}{', or --seed to repeat it' * has_script}{alone}",
            code="proposal.repeats-experiment",
        )
