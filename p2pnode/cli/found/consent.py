"""How the owner of a site reviews an offer in `join` and `next approve`, and agrees to it."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Annotated

import typer

from p2pnode.aggregation import registry as rules
from p2pnode.cli.agreement import Row, labelled, note_f, print_offer
from p2pnode.cli.console import people, print_notes, print_status
from p2pnode.cli.draft.continuation import start_notes
from p2pnode.cli.found.standing_attack import attack_rows
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.disclosure import noise_notes
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.config.site.policy import policy_of
from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.findings import Finding
from p2pnode.node.admission import admit
from p2pnode.node.membership.founding.terms import SHORT_DIGITS, Terms, changes, require_room
from p2pnode.node.membership.network_creation import toml_entries
from p2pnode.training.tasks import registry as tasks


@dataclass(frozen=True)
class Consent:
    """What the command line says in place of the owner's answers."""

    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Agree without being asked. The policy in node.toml still holds.")
    ] = False
    terms: Annotated[
        str | None, typer.Option(metavar="DIGEST", help="Refuse every offer but the one whose `terms` are these.")
    ] = None
    policy: Annotated[
        bool | None,
        typer.Option(
            "--policy/--no-policy",
            help="Demand this network's masks, ε and columns of all later ones, in node.toml; default: `join` asks.",
        ),
    ] = None
    large_start: Annotated[
        bool, typer.Option("--large-start", help="Take initial weights far larger than the trained parameters.")
    ] = False

    def review(
        self,
        home: Home,
        config: NodeConfig,
        terms: Terms,
        rows: Sequence[Row],
        check_site: Callable[[], None],
        kept: str,
        told: Sequence[Finding] = (),
    ) -> list[Finding]:
        """Return the gate's notes, once the home may enter, the site fits, and the owner has agreed.

        Args:
            rows: are shown above the terms.
            check_site: fetches the initial weights, builds the task, and checks this site's data.
            kept: tells the owner what a refusal leaves as it is.
            told: notes that rest on what the founder says.

        Raises:
            ConfigError: if the offer is refused, or there is no terminal to ask.
            P2PNodeError: if the owner declines.
        """
        draft = terms.draft
        with _leaving(kept):
            self.require_named(terms.digest)
            rows = [*rows, *attack_rows(home, draft)]
            if terms.start_bytes:
                require_room(terms, home.path)
            notes = [*admit(home, config, draft), *told, *start_notes(home, terms)]
        notes += noise_notes(draft.choices)
        if plugin := rules.plugin_in(draft.recipe.rule):
            print_notes(f"the offer's rule is the installed plug-in {plugin!r}")
            self._require("Run its code, to check the offer?", kept)
            Genesis.checked(draft.model_dump(mode="json"), "the offer")
        # The owner sees first whether the site fits, unless the check would download or import what the offer chose.
        agree_first = terms.start_bytes > 0 or draft.training.task in tasks.plugged()
        if not agree_first:
            with _leaving(kept):
                check_site()
        download = [("download", f"{terms.start_bytes:,} bytes of initial weights")] * (terms.start_bytes > 0)
        print_offer(draft, config, [*rows, ("terms", terms.short_digest), *download])
        print_notes(*notes)
        note_f(draft, of_offer=True)
        self._require("Do you agree?", kept)
        if agree_first:
            with _leaving(kept):
                check_site()
        return notes

    def review_decision(
        self, home: Home, config: NodeConfig, offered: Terms, decided: Terms
    ) -> tuple[str, list[Finding]]:
        """Return once the home may enter what the members have decided, and the owner has agreed to any difference.

        Returns:
            The digest of the terms that the owner has agreed to, and the gate's notes.

        Raises:
            As `review`.
        """
        kept = "The members count this site as offline. Repeat the command to agree, or ask them to remove the site"
        with _leaving(kept):
            notes = admit(home, config, decided.draft)
            if not (other := [one for one in changes(offered.draft, decided.draft) if not one.startswith("previous.")]):
                self.require_named(offered.digest)
                return offered.digest, notes
            rows = [("decided", "otherwise than offered"), *labelled("changes", other), ("terms", decided.short_digest)]
            print_offer(decided.draft, config, rows)
            print_notes(*notes)
            note_f(decided.draft, of_offer=True)
            self.require_named(decided.digest)
        self._require("Do you agree?", kept)
        return decided.digest, notes

    def lasting_policy(self, draft: Genesis, config: NodeConfig, *, ask: bool) -> dict[str, object]:
        """The entries that the owner wants in `node.toml`."""
        entries = policy_of(draft, config)
        if not entries or self.policy is False or (self.policy is None and (self.yes or not ask)):
            return {}
        print_status("[bold]policy[/]", "with these lines in node.toml, this home refuses a network that protects less")
        people.print(toml_entries(entries), end="", highlight=False, soft_wrap=True)
        if "trust_shared_noise" in entries:
            print_notes("trust_shared_noise also lets later networks share their noise")
        return entries if self.policy or _answers_yes("Write them?") else {}

    def require_named(self, digest: str) -> None:
        """Raise `ConfigError` if `--terms` names other terms than those of this digest."""
        if self.terms is not None and self.terms.strip().lower() not in (digest[:SHORT_DIGITS], digest):
            raise ConfigError(
                f"--terms {self.terms}: this offer has the terms {digest[:SHORT_DIGITS]}",
                remedy="ask who sent you the digest whether the offer has changed; or leave out --terms and --yes, "
                "to read this one",
                code="consent.other-terms",
            )

    def _require(self, question: str, kept: str) -> None:
        if self.yes:
            return
        if not has_terminal():
            raise ConfigError(
                "there is no terminal to ask whether you agree",
                remedy=f"add --yes if you do, before any `-- SCRIPT`\n{kept}",
                code="consent.no-terminal",
            )
        require_yes(question, kept)


def has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def require_yes(question: str, kept: str) -> None:
    """Ask at the terminal. Raises `P2PNodeError` if the owner declines."""
    if not _answers_yes(question):
        raise P2PNodeError(f"you did not agree\n{kept}", code="consent.declined")


def _answers_yes(question: str) -> bool:
    people.print(f"{question} [y/N] ", end="", highlight=False)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


@contextmanager
def _leaving(kept: str) -> Iterator[None]:
    """Add a last line, which says what the refusal leaves in place, to any `ConfigError` of the block."""
    try:
        yield
    except ConfigError as error:
        if not error.remedy:
            raise error.reworded(f"{error}\n{kept}") from error
        plain = error.reworded(error.text)  # the remedy of a `Refusal` then ends with its code, as its message does
        raise plain.reworded(plain.text, f"{plain.remedy}\n{kept}") from error
