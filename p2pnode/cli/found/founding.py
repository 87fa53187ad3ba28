"""The steps that `invite` shares with `next propose`, and `join` with `next approve`."""

import asyncio
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn

from p2pnode.aggregation.registry import find, own_rule_file
from p2pnode.cli import options
from p2pnode.cli.agreement import Row, forgotten_script, print_joined
from p2pnode.cli.console import people, print_notes, print_status
from p2pnode.cli.draft import continuation, scripts
from p2pnode.cli.draft.data_options import Confirm, DataPlan, Decimal, Encoding
from p2pnode.cli.draft.drafting import data_folder
from p2pnode.cli.found import hosting
from p2pnode.cli.found.address_notes import of_member
from p2pnode.cli.found.command_lines import run_line
from p2pnode.cli.found.hosting import Venue
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, disk_errors
from p2pnode.extensions.user_code import absolute_reference, is_code_reference, user_code_errors
from p2pnode.findings import Finding
from p2pnode.loop.probing.description import check_script
from p2pnode.monitoring.activity import reminding
from p2pnode.node.membership.founding.homes import Applicant
from p2pnode.node.membership.founding.past import common_past, forgotten
from p2pnode.node.membership.founding.roll import Memory
from p2pnode.node.membership.founding.terms import Terms, changes
from p2pnode.node.membership.network_creation import toml_entries
from p2pnode.node.task_code import needs_code, script_folder, starts_script
from p2pnode.storage.homes.kept_models import file_digest
from p2pnode.storage.start_file import write_parts
from p2pnode.system.files import exists
from p2pnode.training.tasks import registry

if TYPE_CHECKING:
    from p2pnode.node.membership.founding.guest import Guest
    from p2pnode.node.runtime.task_setup import TaskSpec

Patience = Annotated[float, typer.Option(min=0, help="Seconds to wait for the first answer.")]

_OF_TABLES = ("table", "test_table", "decimal", "encoding", "confirm")


@dataclass(frozen=True)
class JoiningSite:
    """What a site brings to a network."""

    table: Annotated[Path | None, typer.Option(help="This site's table, for a network of tables.")] = None
    test_table: Annotated[Path | None, typer.Option(help="Its test rows; default: a share of --table.")] = None
    decimal: Decimal = None
    encoding: Encoding = None
    task: options.UserCode = None
    data_dir: options.DataDir = None
    rule: Annotated[str | None, typer.Option(help="Your copy of the network's own rule: FILE.py:NAME.")] = None
    confirm: Confirm = None

    def settings(self, home: Home) -> dict[str, object]:
        """The entries of `node.toml` that these options give. A table in the home moves with it."""
        given = {
            "table": self.table and _from_home(self.table, home),
            "test_table": self.test_table and _from_home(self.test_table, home),
            "decimal": self.decimal,
            "encoding": self.encoding,
            "confirm": self.confirm or None,
            "task": self.task and absolute_reference(self.task),
            "data_dir": self.data_dir and str(self.data_dir.resolve()),
            "rule": self.rule and absolute_reference(self.rule),
        }
        return {key: value for key, value in given.items() if value is not None}

    @classmethod
    def of_founder(cls, draft: Genesis, chosen: Choices, spec: TaskSpec | None, plan: DataPlan) -> JoiningSite:
        if len(plan.sites) > 1:
            raise ConfigError(
                "--table: give only this site's. Each other site checks its own when it joins",
                code="option.table-count",
            )
        site = cls(**(plan.sites[0] if plan.sites else {}))
        source = None if spec is None else spec.source
        return replace(site, task=source, data_dir=chosen.data_dir, rule=own_rule_file(draft.recipe.rule))


def load_rule(applicant: Applicant, site: JoiningSite) -> None:
    """Run the owner's file of a rule, without which a genesis that names it is invalid."""
    if isinstance(rule := site.rule or applicant.stored.get("rule"), str) and rule:
        if not is_code_reference(rule):
            raise ConfigError(
                f"--rule {rule}: the genesis chooses the rule",
                remedy="give FILE.py:NAME, or nothing",
                code="rule.chosen-by-genesis",
            )
        find(rule)


def settings_for(
    draft: Genesis, site: JoiningSite, home: Home, script: Sequence[str], after: Genesis | None = None
) -> dict[str, object]:
    """The changes to `node.toml` for this network: what the options give, and None for what it cannot use.

    Args:
        after: the network that this one follows or repeats. Only then may the home keep a script that its owner does
            not name again. A script must not start for a network of strangers just because the home remembers it.

    Raises:
        ConfigError: if the network cannot use an option, or the script.
    """
    if script:
        scripts.refuse_with_script({"table": site.table, "task": site.task})
    training = draft.training
    unused: tuple[str, ...] = () if training.is_of_tables else _OF_TABLES
    is_built_in = not training.has_coded_model or training.task in registry.known()
    if is_built_in:
        unused += ("task",)
    # A script can train a built-in task that has initial weights. It yields to another built-in task, and the task
    # does without it once its folder is gone.
    follows = after is not None and (
        not is_built_in or (training.task == after.training.task and not script_is_gone(home))
    )
    if site.task or site.table or not (follows and training.has_coded_model):
        unused += ("script", "script_dir")
    if draft.vectors == "plain":
        unused += ("relay", "relay_certificate", "relay_key")
    given = site.settings(home)
    if misplaced := [key for key in _OF_TABLES if key in unused and key in given]:
        raise ConfigError(
            f"--{misplaced[0].replace('_', '-')}: the network trains {training.task}, not on tables",
            remedy="leave it out",
            code="option.not-applicable",
        )
    return dict.fromkeys(unused) | given | script_settings(draft, script)


def script_settings(draft: Genesis, script: Sequence[str]) -> dict[str, object]:
    """Returns the changes to `node.toml` by which `p2pnode run` starts this script. Without a script, there are none.

    Raises:
        ConfigError: if no script can train this network.
    """
    if not script:
        return {}
    if not draft.training.has_coded_model:
        raise ConfigError(
            f"-- {shlex.join(script)}: this network is of the built-in task {draft.training.task}",
            remedy="leave the script out",
            code="attach.built-in-task",
        )
    return {"task": None, "script": list(script), "script_dir": str(Path.cwd())}


def script_is_gone(home: Home) -> bool:
    """Returns whether the home remembers a script whose folder no longer exists."""
    folder = NodeConfig.load(home.config).script_dir if exists(home.config) else None
    return folder is not None and not Path(folder).is_dir()


def lost_script(applicant: Applicant, config: NodeConfig) -> list[Row]:
    """Returns the row of an offer that names the home's present script, if these new settings drop or replace it."""
    return forgotten_script(applicant.config({}), config) if applicant.stored.get("script") else []


def check_site(applicant: Applicant, draft: Genesis, config: NodeConfig) -> None:
    """Check this site's data and model against the staged offer, as its node will at the start.

    Raises:
        ConfigError: with what does not fit.
    """
    offer, home = applicant.offer, applicant.home.path.absolute()
    if starts_script(draft, config):
        folder = script_folder(applicant.home, config)
        with disk_errors(offer.config):
            offer.config.write_text(toml_entries(config.model_dump(exclude_unset=True)), encoding="utf-8")
        print_status("[bold]starting[/]", f"{shlex.join(config.script)}, once, to check its model and data")
        with reminding(lambda seconds: print_status("[bold]starting[/]", f"for {seconds} s")):
            check_script(config.script, offer, folder)
        print_status("[green]fits[/]", "the script's model, and the data that it shows the node")
        return
    if draft.training.is_of_tables:
        if config.table is None:
            raise ConfigError(
                "--table is missing: the network trains on tables",
                remedy="give this site's",
                code="option.table-missing",
            )
    elif needs_code(draft, config):
        print_notes(
            f"nothing is checked, since the code of {draft.training.task} is not known here. To check it, add "
            "--task FILE.py:NAME, or end the command with `-- python SCRIPT`"
        )
        return
    elif config.task is None:
        data_folder(draft.training.task, None if config.data_dir is None else Path(config.data_dir))
    from p2pnode.node.runtime.task_setup import require_trainable, site_task

    files = {key: getattr(config, key) for key in ("table", "test_table")}
    absolute = {key: str(home / Path(file).expanduser()) for key, file in files.items() if file is not None}
    with user_code_errors():
        task = site_task(offer, draft, config.model_copy(update=absolute))
    site = require_trainable(draft, config, task).site
    counts = site.counts
    print_status(
        "[green]fits[/]", f"{counts.has:,} samples; trains on {counts.trains_on:,}, tests on {counts.tests_on:,}"
    )
    print_notes(*site.notes)


def check_own(applicant: Applicant, draft: Genesis, config: NodeConfig, plan: DataPlan) -> None:
    """As `check_site`, for the founder, unless making the draft has checked all."""
    is_of_script = config.script and needs_code(draft, config)  # The draft of a built-in task has not run the script.
    is_checked = (plan.sites and draft.training.privacy is None) or (is_of_script and plan.schema is None)
    if not is_checked:
        check_site(applicant, draft, config)


def repeats(earlier: Genesis, draft: Genesis, chosen: Choices) -> bool:
    """Whether the terms are the same, but for initial weights that a script has drawn anew."""
    return all(one.startswith("training.model.start:") and chosen.start is None for one in changes(earlier, draft))


def stage_terms(applicant: Applicant, terms: Terms, spec: TaskSpec | None, chosen: Choices) -> Terms:
    """Stage the founder's offer. Returns its terms with the initial weights.

    A script may draw other initial weights in each run. If nothing else differs, those that a site has accepted stay.
    """
    offer, memory, draft = applicant.offer, applicant.memory(), terms.draft
    is_accepted = exists(offer.start) and any(one.accepted == memory.terms for one in memory.seats)
    public = bool(chosen.public_weights and spec is not None and spec.public_bytes)
    if is_accepted and not continuation.is_continued(offer.start) and _lacks_public(offer.start) == public:
        earlier = staged(offer, replace(terms, draft=Genesis.load(offer.genesis)))
        if earlier.digest == memory.terms and changes(earlier.draft, draft) and repeats(earlier.draft, draft, chosen):
            print_notes("the initial weights stay those that sites have accepted")
            return replace(earlier, draft=draft.model_copy(update={"training": earlier.draft.training}))
    applicant.stage(draft)
    if spec is not None:
        write_parts(applicant.offer.start, spec.start)
        spec.start.close()
    return staged(applicant.offer, terms)


def _lacks_public(start: Path) -> bool:
    from p2pnode.training.parameters import weights

    return weights.PUBLIC in weights.read_metadata(start)


def serve_terms(
    applicant: Applicant,
    terms: Terms,
    memory: Memory,
    card: Member,
    settings: Mapping[str, object],
    *,
    as_json: bool,
    former_relays: Sequence[RelayUrl] = (),
    addresses: Mapping[str, str] | None = None,
) -> Genesis:
    """As the founder: print the invitations, and answer the sites until all have the genesis. This home gets it first.

    Args:
        settings: the changes to `node.toml`. The node also becomes a relay if the final genesis needs that.
        former_relays: where the founder listens, too.
        addresses: of the invited sites, as far as the founder knows them.
    """
    if terms.draft.training.privacy is not None:
        from p2pnode.node.runtime.private_run import pay_for_scales  # it loads torch

        pay_for_scales(applicant.home, terms.draft)
    config = applicant.config(settings)
    listen = None if card.address is None else config.listen
    venue = Venue(card.address, listen, tuple(map(RelayUrl.parse, card.relays)))

    def ready() -> None:
        if not all(seat.is_of_member for seat in memory.seats):
            hosting.print_invitations(
                memory, applicant.key.public_key, venue, terms, config, addresses, as_json=as_json
            )
        if any(seat.is_of_member for seat in memory.seats):
            way = " --relay URL" * bool(terms.relays and not former_relays and card.address is None)
            print_status("[bold]proposed[/]", f"each other member now runs `p2pnode next approve HOME{way}`")

    def install(genesis: Genesis) -> None:
        applicant.install(genesis, {**settings, "relay": True} if must_relay(applicant, card, genesis) else settings)

    if terms.has_large_start:
        print_notes(f"the initial weights take {terms.start_bytes:,} bytes, so each site needs --large-start")
    everywhere = replace(venue, relays=(*venue.relays, *former_relays))
    return hosting.serve(applicant, terms, memory, everywhere, ready, install, card, expected=addresses)


def must_relay(applicant: Applicant, card: Member, genesis: Genesis) -> bool:
    """Whether a member of this genesis listens at the relay that the site with this card can serve."""
    own_relay = hosting.own_relay_url(card, applicant)
    return any(own_relay in member.relays for member in genesis.members)


def compare_past(applicant: Applicant, guest: Guest, terms: Terms, founder: Member, patience_s: float) -> list[Finding]:
    """As a guest: a note if the founder knows of steps that this home has forgotten. The founder checks the reverse."""
    if not exists(applicant.home.key):
        return []
    past = asyncio.run(guest.past(terms, common_past(applicant.home, founder.public_key, terms.draft), patience_s))
    return forgotten(applicant.home, applicant.name, founder.name, past)


def fetch_and_check(applicant: Applicant, guest: Guest, terms: Terms, config: NodeConfig, patience_s: float) -> None:
    """As a guest: stage the offer with its initial weights, and check this site against it."""
    applicant.stage(terms.draft)
    if terms.start_bytes:
        columns = "initial weights", BarColumn(), DownloadColumn(), TimeRemainingColumn()
        with Progress(*columns, console=people, transient=True, disable=not people.is_terminal) as bar:
            task = bar.add_task("", total=terms.start_bytes)
            file = applicant.offer.start
            asyncio.run(guest.fetch_start(terms, file, patience_s, lambda done: bar.update(task, completed=done)))
    check_site(applicant, terms.draft, config)


def accept(applicant: Applicant, guest: Guest, terms: Terms, card: Member | None, *known: Member) -> Genesis:
    """As a guest: accept, and wait for the other sites. The genesis has the terms, and these cards."""

    def waiting(names: Sequence[str]) -> None:
        print_status("[bold]waiting[/]", f"for {', '.join(names)}")

    if terms.draft.deal is not None and applicant.has(terms.draft):  # its draw is over, and the share is deleted
        return terms.draft
    return asyncio.run(guest.accept(terms, card, waiting, applicant, *known))


def report(applicant: Applicant, genesis: Genesis, notes: Sequence[Finding] = (), *, as_json: bool) -> None:
    home = applicant.home
    config = NodeConfig.load(home.config)
    # The remedy for a wrong address is another one now that all sites have it.
    print_notes(*(wrong := of_member(home, genesis, config.name)))
    notes = [*(one for one in notes if one.code != "address.not-here"), *wrong]
    print_joined(genesis, home.genesis, config, run_line(home, genesis, config), notes, as_json=as_json)


def staged(offer: Home, terms: Terms) -> Terms:
    """The terms with the initial weights in this folder."""
    if not exists(offer.start):
        return terms
    return replace(terms, start_bytes=offer.start.stat().st_size, start_digest=file_digest(offer.start))


def _from_home(file: Path, home: Home) -> str:
    file, folder = file.resolve(), home.path.resolve()
    return str(file.relative_to(folder) if file.is_relative_to(folder) else file)
