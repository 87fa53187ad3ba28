"""The commands `next`: another experiment among the same members, by one proposal and one approval at each site."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any

import typer

from p2pnode.cli import options
from p2pnode.cli.agreement import labelled, note_f, print_offer
from p2pnode.cli.command import flatten_options
from p2pnode.cli.console import print_findings, print_status
from p2pnode.cli.draft import continuation, inheritance, scripts
from p2pnode.cli.draft.data_options import Data
from p2pnode.cli.draft.drafting import draft_network
from p2pnode.cli.found import founding
from p2pnode.cli.found.consent import Consent
from p2pnode.cli.found.founding import Site
from p2pnode.cli.found.members import NewF
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.home import Home, load_genesis, load_member
from p2pnode.config.node_config import NodeConfig
from p2pnode.config.passphrase import passphrase_prompt
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.settings.table import OPTIONS, SCHEDULE, inherited
from p2pnode.errors import ConfigError
from p2pnode.node.admission import admit
from p2pnode.node.membership.founding.homes import Applicant
from p2pnode.node.membership.founding.terms import changes
from p2pnode.node.membership.network_creation import genesis_of
from p2pnode.sitedata.schema_file import schema_text
from p2pnode.storage.runs import Runs
from p2pnode.training import registry

commands = typer.Typer(help="Begin the next experiment among the same members.", no_args_is_help=True)


@commands.command(cls=inheritance.DropsOptions)
@flatten_options
def propose(
    *,
    context: typer.Context,
    home: options.HomeFolder,
    fresh: Annotated[bool, typer.Option("--fresh", help="Give options that you leave out their defaults.")] = False,
    continued: continuation.Continue = False,
    f: NewF = None,
    chosen: Choices,
    data: Data,
    passphrase_file: options.PassphraseFile = None,
    as_json: options.AsJson = False,
) -> None:
    """Propose the next experiment, and wait until every other site has approved it. Any member can propose.

    Options that you leave out stay as they are in the present experiment; --no-OPTION drops one, such as
    --no-secure-aggregation or --no-clip. With a script, or another task, model or recipe, the steps, batch and rates
    take their defaults again. Each home keeps its earlier runs.

    Examples:

      p2pnode next propose a --continue

      p2pnode next propose a --model mlp

      p2pnode next propose a --no-overlap --no-keep-best

      p2pnode next propose a --steps 100 -- python train.py
    """
    applicant, present, config = _open(Home(home), passphrase_file)
    script = scripts.script_of(context)
    given, dropped = inheritance.given_of(context), inheritance.dropped_of(context)
    same_task = not (fresh or script or given & {"task", "target", "schema"})
    chosen |= {"given": given}
    if not fresh:
        chosen |= inherited(present.choices, chosen, dropped)
    with applicant.held(), TemporaryDirectory(dir=applicant.home.founding) as folder:
        if same_task:
            chosen, data = _present_task(applicant.home, present, config, chosen, data, Path(folder), dropped)
        chosen, data = _with_own_data(applicant.home, config, script, chosen, data)
        make = partial(draft_network, f=present.f if f is None else f, data=data, script=script)
        chosen, drafted = continuation.draft_next(
            applicant.home, present, chosen, script, Path(folder), make, continued=continued, same_task=same_task
        )
        spec, plan, values = drafted.spec, drafted.plan, drafted.values
        if same_task and drafted.recipe == present.recipe.name and "model" not in given:
            values["training"] |= {key: one for key, one in _schedule(present).items() if key not in given | dropped}
        draft = genesis_of(values, [member.model_dump() for member in present.members])
        inheritance.require_dropped(present, draft, dropped)
        site = Site.of_founder(draft, chosen, spec, plan)
        settings = founding.settings_for(draft, site, applicant.home, script)
        notes = admit(applicant.home, applicant.config(settings), draft)
        inheritance.note_shares(present, draft, given, script=bool(script))
        terms = founding.stage_terms(applicant, draft, spec, chosen)
        card = next(member for member in present.members if member.name == config.name)
        memory = applicant.memory().proposing(terms, [member for member in present.members if member != card])
        if memory.final is None:
            _require_new(applicant.home, present, terms.draft)
        founding.check_own(applicant, terms.draft, applicant.config(settings), script, plan)
        rows = [*labelled("changes", changes(present, terms.draft)), ("terms", terms.short_digest)]
        print_offer(terms.draft, applicant.config(settings), rows)
        print_findings(notes)
        note_f(draft)

        def ready() -> None:
            print_status("[bold]proposed[/]", "each other site now runs `p2pnode next approve HOME`")

        genesis = founding.serve_terms(applicant, terms, memory, card, lambda _: settings, ready)
    founding.report(applicant, genesis, script, notes, as_json=as_json)


@commands.command(cls=scripts.TakesScript)
@flatten_options
def approve(
    *,
    context: typer.Context,
    home: options.HomeFolder,
    proposer: Annotated[
        str | None, typer.Option("--from", help="The member whose proposal you mean; default: the one that has one.")
    ] = None,
    site: Site,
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
    script = scripts.script_of(context)
    founding.load_rule(applicant, site)
    others = [member for member in present.members if member.name != config.name]
    if not (asked := [member for member in others if proposer in (None, member.name)]):
        names = ", ".join(member.name for member in others) or "none"
        raise ConfigError(f"--from {proposer}: no such other member. Remedy: choose one of {names}")
    with applicant.held(), relaying(applicant.home, present, config, applicant.key):
        member, guest, terms = asyncio.run(
            find_proposal(present, config, applicant.key, asked, patience, founding.warn)
        )
        _require_same_keys(present.members, terms.draft)
        settings = founding.settings_for(terms.draft, site, applicant.home, script)
        changed = applicant.config(settings)
        rows = [("from", member.name), *labelled("changes", changes(present, terms.draft) or ["none"])]
        check_site = partial(founding.fetch_and_check, applicant, guest, terms, changed, script, patience)
        notes = consent.review(applicant.home, changed, terms, rows, check_site, "The home stays as it is")
        settings |= consent.lasting_policy(terms.draft, changed, ask=False)
        genesis = founding.accept(guest, terms, None)
        terms.require_kept(genesis)
        _require_same_keys(present.members, genesis)
        genesis = genesis.model_copy(update={"members": present.members})  # with the addresses that this site knows
        applicant.install(genesis, settings)
        applicant.conclude(None, terms.digest, genesis)
        asyncio.run(guest.confirm(terms.digest, for_all=config.relay))
    founding.report(applicant, genesis, script, notes, as_json=as_json)


def _open(home: Home, passphrase_file: Path | None) -> tuple[Applicant, Genesis, NodeConfig]:
    config, ask = NodeConfig.load(home.config), passphrase_prompt(passphrase_file)
    genesis = load_genesis(home, config)
    load_member(home, genesis, config.name, ask)
    return Applicant(home, config.name, ask), genesis, config


def _schedule(genesis: Genesis) -> dict[str, Any]:
    training = genesis.training
    lr = training.lr * (1 - training.momentum) if training.lr_is_step_size else training.lr
    return {key: getattr(training, key) for key in SCHEDULE} | {"lr": lr}


def _present_task(
    home: Home, genesis: Genesis, config: NodeConfig, chosen: Choices, data: Data, folder: Path, dropped: set[str]
) -> tuple[Choices, Data]:
    """The options that name the present task and schema. The schema's file goes into `folder`."""
    training = genesis.training
    if training.data is not None and not (data.columns or data.classes):
        data = replace(data, schema=folder / "schema.toml")
        schema = training.data
        if "standardize" in dropped and schema.statistics == "agreed":
            schema = schema.model_copy(update={"statistics": None})
        (folder / "schema.toml").write_text(schema_text(schema), encoding="utf-8")
    if training.is_of_tables:
        return chosen, data
    if config.task is None and training.task not in registry.known():
        raise ConfigError(
            f"the code of {training.task} is not known here. Remedy: end the command with `-- python SCRIPT`, or give "
            "--task FILE.py:NAME"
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
        data = replace(data, table=table or None, test_table=test or None)
        data = replace(data, decimal=data.decimal or config.decimal, encoding=data.encoding or config.encoding)
    elif not (of_tables or script) and chosen.data_dir is None and config.data_dir is not None:
        chosen |= {"data_dir": Path(config.data_dir)}
    return chosen, data


def _require_new(home: Home, present: Genesis, draft: Genesis) -> None:
    if draft.network == present.first_network or Runs(home).of(draft) is not None:
        raise ConfigError(f"{home.path} has had this very experiment. Remedy: change an option, such as --seed")


def _require_same_keys(members: Sequence[Member], proposed: Genesis) -> None:
    if [(one.name, one.certificate) for one in members] != [(one.name, one.certificate) for one in proposed.members]:
        raise ConfigError(
            "the proposal has other members or keys than this home's network. Remedy: compare `p2pnode genesis show` "
            "with the proposer; other members need `p2pnode invite`"
        )
