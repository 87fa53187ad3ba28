"""Searches the real `RoundBallots` of one round.

`ballots_search` describes the states, the moves and the checks of the ballots. This module adds:

* inclusion: a member prepares no choice that omits an update which the honest members listed;
* validity: it prepares a new choice only if it has the same base, and a certificate of each update;
* a member whose disk has lost votes that it sent still breaks no lock, because it abstains.

Each honest member lists the three honest updates after each restart. The liar's certificate may come later, and the
liar's list may name it. So two choices are valid: the three honest updates, or all four.

The search leaves out honest lists that differ, except in the runs for progress. It also leaves out the passing over of
leaders, members without a base, and all that `Rounds` does around the ballots, such as serving decisions.
"""

from dataclasses import replace
from unittest.mock import patch

from p2pnode.protocols.ballots import BallotTimer, StartTimer, Votes
from p2pnode.protocols.effects import Certificate, ReportFault
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds import choosing
from p2pnode.protocols.rounds.choosing import BALLOT_S, RoundBallots
from p2pnode.protocols.rounds.effects import After, Keep, RoundTimer, SendRound, Wait
from p2pnode.protocols.rounds.messages import Choice, Listing, Missing, UnionOffer, listing, round_name
from p2pnode.protocols.votes import commit, prepare
from tests.ideal import JUNK, NETWORK, certificate, digest, party, sign, signed
from tests.search.ballots_inputs import QUORUM, Inputs, N, damaged, leader, with_strangers
from tests.search.ballots_member import Input, Scope
from tests.search.ballots_search import BallotSearch
from tests.search.graph import Broken

MEMBERS = tuple(range(N))
SLOT = Slot(N - NETWORK[0] % N, 1)
"""Member 0 leads the first ballot of this round."""
OTHER_SLOTS = Slot(SLOT.step, 0), Slot(SLOT.step + N, 1)
BASE = digest("base")
UPDATES = {one: digest("update", one) for one in MEMBERS}
CERTIFICATES = {one: certificate(signed(one, UPDATES[one], SLOT), MEMBERS) for one in MEMBERS}
LISTS_AGAIN = "the member lists its certificates again"


def choice_of(origins):
    return Choice(BASE, tuple((one, UPDATES.get(one, BASE)) for one in origins))


class RoundInputs(Inputs):
    """Honest members list the three honest updates. The liar lists these too, or all four."""

    def __init__(self, search):
        other_names = [round_name(bytes(32), SLOT), *(round_name(NETWORK, slot) for slot in OTHER_SLOTS)]
        super().__init__(search, round_name(NETWORK, SLOT), other_names)
        self.honest = tuple(search.honest)
        self.late_certificate = self.liar, CERTIFICATES[self.liar]

    def offers(self, ballot):
        return [self._offer(ballot, self.honest), self._offer(ballot, MEMBERS)]

    def offer_events(self, offer):
        return *super().offer_events(offer), *[self.late_certificate] * (self.liar in offer.change.origins)

    def unfit_offers(self, ballot):
        fit = self._offer(ballot, self.honest)
        other_base, other_update, _ = self.neighbours(fit.change)
        return [replace(fit, change=other_base), replace(fit, change=other_update), self._offer(ballot, MEMBERS)]

    def invalid_offers(self, ballot):
        small, large = self.offers(ballot)
        for name, lists in damaged(small.lists):
            yield name, replace(small, lists=lists)
        for name, lists in with_strangers(lambda signers: tuple(self._list(one, self.honest) for one in signers)):
            yield name, replace(small, lists=lists)
        for name in self.other_names:
            lists = tuple(self._list(one, self.honest, name) for one in self.honest)
            yield "lists of another round or network", replace(small, lists=lists)
        yield "more than the union", replace(small, change=large.change)
        for omitted in MEMBERS:
            origins = tuple(one for one in MEMBERS if one != omitted)
            yield "less than the union", replace(large, change=choice_of(origins))
            altered = tuple((member, origins, signature) for member, _, signature in large.lists)
            yield "altered lists", UnionOffer(ballot, choice_of(origins), altered)
        yield "an update twice", replace(small, change=choice_of((self.honest[0], *self.honest)))
        for name, origins in self._false_origins():
            yield f"a list of {name}", self._offer(ballot, origins)

    def neighbours(self, change):
        (origin, update), *rest = change.updates
        return [
            replace(change, base=digest("another base")),
            replace(change, updates=((origin, digest("another update")), *rest)),
            replace(change, updates=((origin + N, update), *rest)),
        ]

    def own_inputs(self, me):
        peer, third = (one for one in self.honest if one != me)
        honest = [self._listing(peer, self.honest), self._listing(third, self.honest)]
        with_liar = honest[0], self._listing(self.liar, MEMBERS)
        if any(leader(ballot) == me for ballot in self.ballots):
            yield Input("the honest lists", tuple(honest), _leads)
            yield Input("lists of all updates", (*with_liar, self.late_certificate), _leads)
        yield Input("a list with a missing certificate", with_liar, is_probe=True)

    def own_invalid(self):
        yield "a list with a junk signature", Listing(self.honest, JUNK)
        yield "a list with the signature of another list", Listing(self.honest, self._list(self.liar, MEMBERS)[-1])
        yield "another member's list", self._listing(self.honest[0], self.honest)[1]
        for name in self.other_names:
            yield "a list of another round or network", Listing(*self._list(self.liar, self.honest, name)[1:])
        for name, origins in self._false_origins():
            yield f"a list of {name}", self._listing(self.liar, origins)[1]

    def own_strays(self, variant):
        return [self._listing(self.liar, MEMBERS)[1], Missing(MEMBERS)]

    def _false_origins(self):
        first, second, third = self.honest
        yield "too few updates", (first, second)
        yield "an update twice", (first, first, second)
        yield "a stranger's update", (first, second, third, N)

    def _offer(self, ballot, origins):
        """Returns the offer of two honest lists, and of the liar's list of these origins."""
        lists = [self._list(self.liar, origins), *(self._list(one, self.honest) for one in self.honest[: QUORUM - 1])]
        return UnionOffer(ballot, choice_of(sorted({*origins, *self.honest})), tuple(sorted(lists)))

    def _list(self, member, origins, name=None):
        return member, origins, sign(member, listing(name or self.name, origins).statement)

    def _listing(self, member, origins):
        return member, Listing(*self._list(member, origins)[1:])


def _leads(protocol):
    return leader(protocol.ballot) == protocol.party.me


class RoundSearch(BallotSearch):
    """Calls `RoundBallots` as `Round` and `Rounds` do."""

    first_record, signer_step, ballot_seconds, abstains = Votes(), SLOT.step, BALLOT_S, True

    def make_inputs(self):
        return RoundInputs(self)

    def first_journal(self, me):
        """Returns the votes of other rounds, which must not bind the member in this one."""
        context = party(me)
        for slot in OTHER_SLOTS:
            other = RoundBallots(context, slot, Votes(), {})
            for ballot in range(self.ballots + 2):
                for phase in (prepare, commit):
                    other._sign(phase(round_name(NETWORK, slot), ballot, BASE))
        return frozenset(context.signer.signed.items())

    def restart(self, context, record, effects):
        protocol = RoundBallots(context, SLOT, record, {one: CERTIFICATES[one] for one in self.honest})
        with patch.object(choosing, "_CHECKED_BALLOTS", min(choosing._CHECKED_BALLOTS, self.ballots + 1)):
            protocol.abstain_if_votes_are_lost()  # later ballots have no votes, and the look at them is slow
        protocol.base = BASE
        self.feed(protocol, None, LISTS_AGAIN, effects)
        return protocol

    def feed(self, protocol, sender, event, effects):
        if isinstance(event, BallotTimer):
            protocol.expired(event)
        elif isinstance(event, Certificate):
            protocol._certificates[event.origin] = event  # this is the caller's mapping
        else:
            self._note(protocol.sign_list() if event is LISTS_AGAIN else protocol.handle(sender, event), effects)
        self._note(protocol.proceed(MEMBERS), effects)
        effects.decision = protocol.decision

    def retransmit(self, protocol, peer, effects):
        if protocol.done:  # the caller serves the decisions of finished rounds
            effects.sent.append((protocol.decision, (peer,)))
        else:
            self._note(protocol.retransmit(peer), effects)

    def _note(self, returned, effects):
        for index, effect in enumerate(returned):
            match effect:
                case SendRound(message, receivers):
                    effects.sent.append((message.body, receivers))
                case After(RoundTimer(_, Wait.UNDECIDED)):  # the caller then sends the stored decision
                    effects.sent.append((effects.record.decision, None))
                case After(timer, seconds):
                    effects.timers.append(StartTimer(timer.what, seconds))
                case ReportFault(peer):
                    effects.blamed.append(peer)
                case Keep(_, record):
                    if index:
                        raise Broken("votes are durable first", "it sends before it stores")
                    effects.record = record

    def is_new_offer(self, message):
        return isinstance(message, UnionOffer)

    def events_for_progress(self, states, variant):
        """Gives the liar's certificate to one member, which lists it. The others must ask for it.

        In variant 0 nobody gets it, so that the liar's stray list names a certificate that never comes.
        """
        holder = self.honest[-1 if variant is None else 0]
        return [] if variant == 0 else [(holder, CERTIFICATES[self.liar]), (holder, LISTS_AGAIN)]

    def describe(self, change):
        return f"updates {change.origins}" + " with false digests" * (change != choice_of(change.origins))

    def votes_in(self, protocol, effects):
        votes = super().votes_in(protocol, effects)
        prepares_anew = any(vote.kind == "prepare" for vote in votes) and isinstance(protocol._offer, UnionOffer)
        if prepares_anew and not protocol._certificates.keys() >= set(protocol._offer.change.origins):
            raise Broken("validity", "it prepares an update whose certificate it lacks")
        return votes

    def check_change(self, change, ballot):
        if not set(self.honest) <= set(change.origins):
            raise Broken("inclusion", f"it prepares {self.describe(change)}, and omits one that all honest ones listed")
        if change not in (choice_of(self.honest), choice_of(MEMBERS)):
            raise Broken("validity", f"it prepares {self.describe(change)}")


SMALL = (RoundSearch(1, liar=3, remembering=(0, 1)), RoundSearch(2, liar=0, remembering=(2,)))
LARGE = (
    RoundSearch(2, liar=2, remembering=(0, 1, 3)),
    RoundSearch(2, liar=3, remembering=(1, 2), scope=Scope.WIDE),
    RoundSearch(3, liar=1),
    RoundSearch(3, liar=0, remembering=(3,), scope=Scope.NARROW),
)
