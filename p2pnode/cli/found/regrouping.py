"""The options of `next propose` that change members and relays, and how every site is shown their effect."""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated

import typer

from p2pnode.cli import options
from p2pnode.cli.agreement import Row, labelled
from p2pnode.cli.found.hosting import Validity, names_in, own_relay_url
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.settings import check
from p2pnode.errors import ConfigError, LinkError
from p2pnode.node.membership.founding.homes import Applicant
from p2pnode.node.membership.founding.regrouping import Regrouping, draft_of, require_names
from p2pnode.node.membership.founding.roll import Memory
from p2pnode.node.membership.founding.terms import Terms
from p2pnode.storage.signer import signed_networks

_RELAY_S = 10.0


@dataclass(frozen=True)
class Members:
    """Who takes part in the next experiment, and at which relays."""

    add: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="Invite this site. A present member gets a new key.")
    ] = None
    remove: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="Go on without this member. It need not answer.")
    ] = None
    relay: Annotated[
        list[str] | None, typer.Option(metavar="URL", help="The relay of all members from now on; repeat for each.")
    ] = None

    def regrouping(self) -> Regrouping:
        add, remove = sorted(set(names_in(self.add))), sorted(set(names_in(self.remove)))
        require_names("--add", add)
        require_names("--remove", remove)
        return check(Regrouping, {"add": add, "remove": remove, "relays": options.relay_urls(self.relay)}, "settings")


class Seating:
    """The members of one proposal, and their seats.

    The proposer's home gets the genesis first. So a repeated command may find its own change of members made already.

    Args:
        values: of the genesis, without members.
        repeats: whether a draft has the terms of the present network.

    Attributes:
        draft: with placeholders for the invited sites.
        card: the proposer's, in the draft.
        before: the members that the proposal changes.
    """

    def __init__(
        self,
        applicant: Applicant,
        present: Genesis,
        regrouping: Regrouping,
        validity: Validity,
        values: Mapping[str, object],
        repeats: Callable[[Genesis], bool],
    ) -> None:
        self._regrouping, self._validity, self._name = regrouping, validity, applicant.name
        self._renew = validity.renewed(regrouping.add, "--add")
        self._memory = memory = applicant.memory()
        made = None if memory.final is None else check(Genesis, memory.final, "the roll").network
        has_run = present.network in signed_networks(applicant.home.journal)
        self.is_repeated = False
        if made == present.network and memory.regrouping == regrouping and not (has_run or self._renew):
            self.draft, self.before = draft_of(values, present.members, present.members), memory.before
            self.is_repeated = repeats(self.draft)
        if not self.is_repeated:
            if made == present.first_network and (regrouping.add or memory.regrouping):
                self._memory = Memory()
            spare = () if values.get("vectors") == "plain" else _spare_relays(applicant, present, regrouping)
            members = regrouping.members(present.members, applicant.name, spare)
            self.draft, self.before = draft_of(values, members, present.members), present.members
            _require_answering(applicant, regrouping.relays, present.members)
        self.card = next(member for member in self.draft.members if member.name == applicant.name)

    @property
    def terms(self) -> Terms:
        """Without initial weights."""
        return Terms(self.draft, renewed=self._regrouping.renewed(self.before), relays=self._regrouping.relays)

    @property
    def former_relays(self) -> tuple[RelayUrl, ...]:
        """Where members that know no new relay look for the proposer."""
        former = next(member for member in self.before if member.name == self._name).relays
        gone = {member.address for member in self.before if member.name in self._regrouping.lost}
        relays = (RelayUrl.parse(url) for url in former if url not in self.card.relays)
        return tuple(relay for relay in relays if relay.address not in gone)

    def memory(self, terms: Terms) -> Memory:
        if self.is_repeated:
            return self._memory
        add = self._regrouping.add
        seats = self._memory.inviting(terms, add, self._renew, time.time(), self._validity.seconds).seats
        others = [member for member in self.draft.members if member.name not in (self._name, *add)]
        memory = self._memory.proposing(terms, others, [seat for seat in seats if seat.name in add])
        if self._regrouping == Regrouping():
            return memory
        return memory.model_copy(update={"regrouping": self._regrouping, "before": self.before})


def member_rows(present: Sequence[Member], terms: Terms) -> list[Row]:
    """Whom a proposal drops and invites, and the relays that it names."""
    old, new = [member.name for member in present], [member.name for member in terms.draft.members]
    gone, added = [name for name in old if name not in new], [name for name in new if name not in old]
    rows = labelled("without", [f"{name}, which is not asked. Check with it that it has left" for name in gone])
    rows += labelled("invited", added)
    taken = "whoever holds the invitation takes its place. Check with it that it has lost its home"
    rows += labelled("new key", [f"{name}: {taken}" for name in terms.renewed])
    return rows + labelled("relay", [f"{RelayUrl.parse(url)}, for all members" for url in terms.relays])


def _spare_relays(applicant: Applicant, present: Genesis, regrouping: Regrouping) -> tuple[str, ...]:
    """For invited sites: the proposer's relays, else another member's, else the one that the proposer can serve."""
    own = next(member for member in present.members if member.name == applicant.name)
    gone = {member.address for member in present.members if member.name in regrouping.lost}
    usable = (
        tuple(url for url in member.relays if RelayUrl.parse(url).address not in gone)
        for member in (own, *present.members)
    )
    return next(filter(None, usable), ()) or tuple(filter(None, [own_relay_url(own, applicant)]))


def _require_answering(applicant: Applicant, relays: Sequence[str], members: Sequence[Member]) -> None:
    """A mistyped relay would cut off all sites. That of a member opens only with its `next approve`."""
    from p2pnode.network.relay import client
    from p2pnode.network.relay.failures import failure_of

    for relay in map(RelayUrl.parse, relays):
        try:
            if all(member.address != relay.address for member in members):
                asyncio.run(client.check(relay, applicant.key, _RELAY_S))
        except (OSError, LinkError) as error:
            failure = failure_of(client.way_through(relay), error)
            raise ConfigError(f"--relay: {failure}", remedy=failure.remedy, code="relay.unreachable") from error
