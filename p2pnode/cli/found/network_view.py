"""What the commands `members` know of a home's network, and how they let its node approve a change."""

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Self

import typer

from p2pnode.cli.console import print_notes, print_result, print_status
from p2pnode.cli.found.rate_change import rate_change
from p2pnode.config.changes import (
    ChangeDocument,
    describe,
    extends,
    handover_risk,
    next_genesis,
    require_new_addresses,
    unproven,
    with_proofs,
    without_known_tokens,
)
from p2pnode.config.genesis import Genesis
from p2pnode.config.settings import check
from p2pnode.config.site import policy
from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding, Refusal
from p2pnode.node.admission import admit, weakened_by_change
from p2pnode.node.endings.record import read_record
from p2pnode.node.membership.equivocators import equivocators, expelled
from p2pnode.node.membership.founding.terms import SHORT_DIGITS
from p2pnode.storage import proposals as files
from p2pnode.storage.checkpoint import load_checkpoint
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.user_text import quoted

KEY_DIGITS = 16
"""Of a new member's public key, for people to compare."""

NewF = Annotated[
    int | None, typer.Option("--f", min=0, help="Nodes that may be Byzantine or offline; default: as now.")
]
Steps = Annotated[str | None, typer.Option(help="Steps of the whole run; or +N for N more.")]


@dataclass(frozen=True)
class NetworkView:
    """A home's network, as its node last knew it.

    Args:
        run: the home with the files of this network's run; None if it has not begun.
        state: what the node wrote; None if it never did.
        wanted: the changes that the owner approves, by hash.
    """

    home: Home
    config: NodeConfig
    genesis: Genesis
    run: Home | None
    state: files.Proposals | None
    wanted: dict[bytes, ChangeDocument]

    @classmethod
    def of(cls, folder: Path) -> Self:
        home = Home(folder)
        config = NodeConfig.load(home.config)
        genesis = load_genesis(home, config)
        wanted = files.approved(home, lambda path, why: print_notes(f"left out: {why}"))
        run = Runs(home).of(genesis)
        kept = None if run is None else run.files
        return cls(home, config, genesis, kept, None if kept is None else files.load_proposals(kept), wanted)

    @property
    def name(self) -> str:
        return self.config.name

    @property
    def proposals(self) -> dict[str, files.Proposal]:
        """The open proposals by hash, also those that the node has not taken up yet."""
        unseen = [files.Proposal(change=change) for change in self.wanted.values()]
        known = () if self.state is None else self.state.proposals
        found = {one.change.digest.hex(): one for one in (*unseen, *known)}
        network = self.genesis.network.hex()
        return {digest: one for digest, one in sorted(found.items()) if one.change.network == network}

    @property
    def has_finished(self) -> bool:
        if self.run is None or not read_record(self.run).has_result:
            return False
        last = load_checkpoint(self.run.checkpoint, self.genesis.first_network)
        return last is not None and last.step >= self.genesis.training.steps

    @property
    def equivocators(self) -> set[str]:
        return set() if self.run is None else equivocators(self.run, self.genesis)

    def weakened_by(self, change: ChangeDocument) -> list[Finding]:
        """Returns how a proposal would protect this site less, or break its policy. An impossible one does neither."""
        if self.name not in change.remove:
            with suppress(ConfigError):
                following = next_genesis(self.genesis, change, self.genesis.first_step)
                run = self.run or self.home
                accused = [member for member in self.genesis.members if member.name in change.proven]
                refusals = policy.violations(self.config, following, len(expelled(run, following, accused)))
                return [*weakened_by_change(run, self.config, self.genesis, following, accused), *refusals]
        return []

    def rate_notes(self, change: ChangeDocument) -> list[Finding]:
        """Returns what a proposal of another length would do to the learning rates. An impossible one does nothing."""
        if change.steps is not None and self.name not in change.remove:
            with suppress(ConfigError):
                following = next_genesis(self.genesis, change, self.genesis.first_step)
                step = self.genesis.training.steps if self.has_finished else self._taken
                return list(filter(None, [rate_change(self.genesis, following, step, self.config)]))
        return []

    @property
    def _taken(self) -> int:
        """The steps that the network has taken, as far as the node has recorded them."""
        return max(self.genesis.first_step, 0 if self.state is None else self.state.step)

    def missing_approvals(self, approved: Iterable[str]) -> int:
        """The number of members that must approve a change, besides these."""
        return max(0, self.genesis.committee.echo_quorum - len(set(approved)))

    def total_steps(self, steps: str | None) -> int | None:
        """The steps of the whole run. A proposal names them, so that it means the same whenever it is decided."""
        if steps is None:
            return None
        if not re.fullmatch(r"\+?[0-9]{1,10}", steps):
            raise ConfigError(
                f"--steps {steps}: not a number of steps",
                remedy="write 2000, or +1000 for 1000 more",
                code="option.invalid-steps",
            )
        total = int(steps) + (self.genesis.training.steps if steps.startswith("+") else 0)
        if total <= self._taken:
            raise ConfigError(
                f"--steps {steps}: the network has taken {self._taken}",
                remedy="choose more, or +N for N more",
                code="genesis.steps-already-taken",
            )
        return total

    def change(self, values: Mapping[str, object]) -> ChangeDocument:
        """A new proposal for this network. Raises `ConfigError` if a value or an address is wrong."""
        change = check(ChangeDocument, {"network": self.genesis.network.hex(), **values}, "the change")
        require_new_addresses(self.genesis, change)
        return with_proofs(self.genesis, without_known_tokens(self.genesis, change), self.equivocators)

    def following(self, change: ChangeDocument, if_finished: str) -> tuple[Genesis, list[Finding]]:
        """The network after a change, and the gate's notes.

        Args:
            if_finished: the remedy for a finished run that gets no more steps.

        Raises:
            ConfigError: for such a run, if the change is not possible, or the home may not enter the next network.
        """
        if self.genesis.is_outdated:
            remedy = f"train on by `p2pnode next propose {quoted(self.home.path)} --continue`"
            raise ConfigError(
                f"home {self.home.path}: an earlier release made this network, and it has not been upgraded",
                remedy=remedy if self.has_finished else "run the node first, which upgrades it",
                code="change.not-upgraded",
            )
        if not extends(self.genesis, change) and self.has_finished:
            raise ConfigError(
                f"home {self.home.path}: the run has finished, so this would have no effect",
                remedy=if_finished,
                code="change.run-finished",
            )
        if accused := unproven(change, self.equivocators):
            raise ConfigError(
                f"the change calls {accused[0]} a proven equivocator, and this home holds no proof of that",
                remedy="run the node, as its peers send it their proofs. If none arrives, the claim is false",
                code="change.unproven-equivocation",
            )
        try:
            following = next_genesis(self.genesis, change, self.genesis.first_step)
        except Refusal as refusal:
            raise Refusal(*(self._during_run(one, change) for one in refusal.findings)) from refusal
        return following, [] if self.name in change.remove else admit(self.home, self.config, following)

    def approve(self, change: ChangeDocument, if_finished: str, confirm: Callable[[], None] = lambda: None) -> None:
        """Let the node approve a change, after its notes. If `following` or `confirm` raises, nothing is written."""
        following, notes = self.following(change, if_finished)
        print_notes(*notes, *self.rate_notes(change))
        if risk := handover_risk(self.genesis, following):
            print_notes(risk)
        confirm()
        files.approve(self.home, change)

    def print_approved(self, what: str, change: ChangeDocument, *, as_json: bool) -> None:
        if self.home.lock_owner_pid() is None:
            print_notes("the node is stopped. It sends the approval, and counts its peers', once it runs")
        keys = {member.public_key for member in self.genesis.members}
        for card in (*change.add, *change.replace):
            if card.public_key not in keys:
                print_status(
                    "[bold]key[/]", f"{card.public_key[:KEY_DIGITS]} of {card.name}; compare it with that site"
                )
        digest, told = change.digest.hex(), describe(self.genesis, change)
        known = self.proposals.get(digest)
        missing = self.missing_approvals([self.name, *(known.approved if known else ())])
        text = f"{what}  {digest[:SHORT_DIGITS]}: {'; '.join(told)}\n{still_missing(missing)}"
        print_result({"proposal": digest, "changes": told}, lambda _: text, as_json=as_json)
        if what == "proposed" and missing:
            first = "start this node, and then " * (self.home.lock_owner_pid() is None)
            approve = f"p2pnode members approve HOME {quoted(digest[:SHORT_DIGITS])}"
            print_status("[bold]next[/]", f"{first}the others run `{approve}`")

    def _during_run(self, finding: Finding, change: ChangeDocument) -> Finding:
        """With another remedy if too few members remain for the masks, which no change can drop."""
        if finding.code != "conflict.secure-aggregation.members":
            return finding
        later = "change the members between two runs, by `p2pnode next propose`"
        for f in reversed(range(self.genesis.f if change.f is None else change.f)):
            with suppress(ConfigError):
                lower = with_proofs(self.genesis, change.model_copy(update={"f": f}), self.equivocators)
                next_genesis(self.genesis, lower, self.genesis.first_step)
                return replace(finding, remedy=f"give --f {f}, or {later}")
        return replace(finding, remedy=later)


def still_missing(approvals: int) -> str:
    return (
        f"{approvals} more must approve" if approvals else "enough members approve; it takes effect within some steps"
    )
