"""Builds the messages that a member of the ballots may receive: valid ones, the liar's stray ones, and invalid ones."""

from abc import ABC, abstractmethod
from dataclasses import replace
from functools import cache, cached_property

from p2pnode.protocols.ballots import BallotTimer
from p2pnode.protocols.votes import Commit, Decision, Prepare, Prepared, Renewal, Wish, commit, prepare
from tests.ideal import JUNK, sign
from tests.search.ballots_member import Input, Scope

N, F = 4, 1
QUORUM = 3
"""Both ⌊(n+f)/2⌋+1 and n−f. The search does not ask `Committee` for a threshold, since that is under test."""

FAR = 1000
"""A ballot that no honest member reaches."""


def leader(ballot):
    return ballot % N


def damaged(signed):
    """Yields a name and an invalid variant of a quorum's entries. Each has its member first and its signature last."""
    first, second, _ = signed
    yield "no signers", ()
    yield "too few signers", signed[:-1]
    yield "a signer twice in a row", (first, first, second)
    yield "a signer twice", (first, second, first)
    for index, (member, *content, _) in enumerate(signed):
        yield f"junk for member {member}", (*signed[:index], (member, *content, JUNK), *signed[index + 1 :])


def with_strangers(signed_by):
    """Yields a name and the entries of a quorum in which one signer is no member."""
    yield "a signer below the members", signed_by((-1, 0, 1))
    yield "a signer above the members", signed_by((0, 1, N))


class Inputs(ABC):
    """The inputs that all ballots have. A subclass adds the offers, and the messages that lead to them.

    Args:
        name: the name of the ballots in signed statements.
        other_names: the names of other ballots, whose signatures the liar replays.
    """

    def __init__(self, search, name, other_names):
        self.search, self.name, self.other_names = search, name, other_names
        self.liar, self.ballots = search.liar, range(search.ballots)
        self.beyond = search.ballots, search.ballots + 1
        self.liar_leads = (self.liar, self.liar + N)
        """The liar's first two ballots. A member checks and keeps their offers before it enters them."""
        self.of = cache(self.of)

    @abstractmethod
    def offers(self, ballot):
        """Returns the valid offers that honest members can prepare in this ballot."""

    @abstractmethod
    def unfit_offers(self, ballot):
        """Returns valid offers that an honest member must not prepare."""

    @abstractmethod
    def invalid_offers(self, ballot):
        """Yields a name and an invalid offer."""

    @abstractmethod
    def neighbours(self, change):
        """Returns changes that differ from this one, each in one part."""

    @abstractmethod
    def own_inputs(self, me):
        """Yields the inputs that only this protocol has."""

    @abstractmethod
    def own_invalid(self):
        """Yields a name and an invalid message of a kind that only this protocol has."""

    @abstractmethod
    def own_strays(self, variant):
        """Returns valid messages of this protocol with which the liar tries to block a decision, in three variants."""

    def offer_events(self, offer):
        """Returns the events in which an offer arrives."""
        return ((leader(offer.ballot), offer),)

    # Valid inputs and probes.

    def of(self, me, quorum):
        """Returns the member's inputs that need this quorum's votes. None stands for those that need no quorum."""
        return self._without_quorum(me) if quorum is None else self._after_quorum(me, quorum)

    def _without_quorum(self, me):
        inputs = list(self.own_inputs(me))
        for ballot in self.ballots:
            inputs.append(Input(f"wishes for ballot {ballot}", self._wishes(me, ballot), _before(ballot), ballot))
            alone = (self.liar, Wish(FAR)), (None, BallotTimer(ballot, ends=True))
            inputs.append(Input(f"the liar's wish, and the end of ballot {ballot}", alone, is_probe=True))
            if leader(ballot) == me:
                wait = ((None, BallotTimer(ballot, ends=False)),)
                inputs.append(Input(f"the end of its wait in ballot {ballot}", wait, _during(ballot)))
                continue
            offers = self.offers(ballot)
            for offer in [offers[ballot % len(offers)]] if self.search.scope is Scope.NARROW else offers:
                label = f"an offer of {self.search.learn(offer.change)} in ballot {ballot}"
                inputs += self._timely(me, ballot, label, self.offer_events(offer))
                inputs += self._unproven(offer.change, ballot)
            for offer in self.unfit_offers(ballot):
                label = f"an unfit offer of {self.search.learn(offer.change)} in ballot {ballot}"
                inputs.append(Input(label, ((leader(ballot), offer),), _during(ballot), is_probe=True))
            early = ((leader(ballot), self.offers(ballot + N)[0]),)
            inputs.append(Input("an offer for its leader's next turn", early, is_probe=True, is_idle=True))
        for ballot in self.beyond:
            for offer in (*self.offers(ballot), *self.unfit_offers(ballot)):
                inputs += self._beyond(me, f"an offer of {self.search.learn(offer.change)}", offer)
        return inputs

    def _after_quorum(self, me, vote):
        ballot, change, peer = vote.ballot, self.search.changes[vote.value], self.peer(me)
        what, signers = f"{self.search.learn(change)} in ballot {ballot}", sorted((me, peer, self.liar))
        prepared = Prepared(ballot, change, self.proof(prepare, ballot, change, signers))
        if vote.kind == "commit":
            commits = tuple((one, self.commit(one, prepared)) for one in (peer, self.liar))
            decision = Decision(ballot, change, self.proof(commit, ballot, change, signers))
            strays = [self.commit(self.liar, other) for other in self._mismatches(prepared)]
            return [
                *self._timely(me, ballot, f"commits of {what}", commits),
                Input(f"the decision of {what}", ((self.liar, decision),)),
                *self._after_strays(strays, f"a commit of {what}", commits[0]),
            ]
        prepares = tuple((one, self.prepare(one, ballot, change)) for one in (peer, self.liar))
        strays = [self.prepare(self.liar, other.ballot, other.change) for other in self._mismatches(prepared)]
        inputs = [
            *self._timely(me, ballot, f"prepares of {what}", prepares),
            Input(f"the liar's commit of {what}", ((self.liar, self.commit(self.liar, prepared)),)),
            *self._after_strays(strays, f"a prepare of {what}", prepares[0]),
        ]
        for later in self.ballots[ballot + 1 :]:
            if leader(later) != me:
                renewal = ((leader(later), Renewal(later, prepared)),)
                inputs += self._timely(me, later, f"a renewal of {what} for ballot {later}", renewal)
        for later in self.beyond:
            inputs += self._beyond(me, f"a renewal of {what}", Renewal(later, prepared))
        return inputs

    def _beyond(self, me, label, offer):
        """Yields a probe that takes the member beyond the searched ballots, and gives it an offer there."""
        if leader(offer.ballot) != me:
            events = *self._wishes(me, offer.ballot), (leader(offer.ballot), offer)
            yield Input(f"wishes for ballot {offer.ballot}, and {label}", events, enters=offer.ballot, is_probe=True)

    def _wishes(self, me, ballot):
        return (self.liar, Wish(ballot)), (self.peer(me), Wish(ballot))

    def _timely(self, me, ballot, label, events):
        """Returns an input for its own ballot. In other ballots it is a probe, unless the search is wide."""
        if self.search.scope is Scope.WIDE and me in self.search.remembering:
            return [Input(label, events)]
        return [Input(label, events, _during(ballot)), Input(label, events, _outside(ballot), is_probe=True)]

    def _unproven(self, change, ballot):
        """Yields the liar's own votes for a change, which must not move a member without an honest vote."""
        what = f"{self.search.learn(change)} in ballot {ballot}"
        prepared = Prepared(ballot, change, self.proof(prepare, ballot, change, [self.liar]))
        events = (self.liar, self.prepare(self.liar, ballot, change)), (self.liar, self.commit(self.liar, prepared))
        yield Input(f"the liar's votes alone for {what}", events * 2, is_probe=True)

    def _mismatches(self, prepared):
        """Returns the proof with another change, and with other ballots. Only the liar's vote for these is genuine."""
        ballots = [one for one in (prepared.ballot - 1, prepared.ballot + 1) if one >= 0]
        other_change = replace(prepared, change=self.neighbours(prepared.change)[0])
        return [other_change, *(replace(prepared, ballot=one) for one in ballots)]

    def _after_strays(self, strays, label, event):
        return [Input(f"a stray vote, and {label}", ((self.liar, one), event), is_probe=True) for one in strays]

    @cached_property
    def strays(self):
        """Three lists of valid messages that the liar may send before it falls silent. None may block a decision."""
        offer = self.unfit_offers(self.liar + FAR * N)[0]
        common = [Wish(FAR), self.prepare(self.liar, FAR, offer.change), offer]
        return [common + self.own_strays(0), common + self.own_strays(1), self.own_strays(2)]

    # Invalid messages.

    @cached_property
    def invalid(self):
        """Pairs of a name and an invalid message. They hold any honest signatures, even those that do not exist yet."""
        offers, fresh = self.offers(0), len(self.ballots)
        messages = list(self.own_invalid())
        for ballot in self.liar_leads:
            messages += [(f"an offer with {name}", offer) for name, offer in self.invalid_offers(ballot)]
        for ballot in set(range(fresh + 2)).difference(self.liar_leads):
            messages.append(("an offer of a member that does not lead", self.offers(ballot)[0]))
            if ballot:
                renewal = Renewal(ballot, self._prepared(0, offers[0].change))
                messages.append(("a renewal of a member that does not lead", renewal))
        for change in (offers[0].change, offers[-1].change):
            messages += self._invalid_votes(fresh, change)
            for name, proof in self._false_proofs(commit, prepare, fresh - 1, change):
                messages.append((f"a decision with {name}", Decision(fresh - 1, change, proof)))
            for name, proof in self._false_proofs(prepare, commit, fresh, change):
                messages.append((f"a commit with {name}", self.commit(self.liar, Prepared(fresh, change, proof))))
            ballot = self.liar or N
            for name, proof in self._false_proofs(prepare, commit, ballot - 1, change):
                messages.append((f"a renewal with {name}", Renewal(ballot, Prepared(ballot - 1, change, proof))))
            for then in (ballot, ballot + 1):
                messages.append(("a renewal that is not older", Renewal(ballot, self._prepared(then, change))))
        return messages

    def _invalid_votes(self, fresh, change):
        for ballot in range(fresh + 1):
            prepared = self._prepared(ballot, change)
            for name, signature in self._false_signatures(prepare, commit, ballot, change):
                yield f"a prepare with {name}", Prepare(ballot, change.digest, signature)
            for name, signature in self._false_signatures(commit, prepare, ballot, change):
                yield f"a commit with {name}", Commit(prepared, signature)

    def _false_signatures(self, phase, other_phase, ballot, change):
        yield "a junk signature", JUNK
        yield "another member's signature", sign((self.liar + 1) % N, phase(self.name, ballot, change.digest).statement)
        yield "a signature of the other phase", sign(self.liar, other_phase(self.name, ballot, change.digest).statement)

    def _false_proofs(self, phase, other_phase, ballot, change):
        yield from damaged(self.proof(phase, ballot, change))
        yield from with_strangers(lambda signers: self.proof(phase, ballot, change, signers))
        yield "signatures of the other phase", self.proof(other_phase, ballot, change)
        yield "signatures of another ballot", self.proof(phase, ballot - 1 if ballot else 1, change)
        for other in self.neighbours(change):
            yield "signatures of another change", self.proof(phase, ballot, other)
        for name in self.other_names:
            yield "signatures of another round or network", self.proof(phase, ballot, change, name=name)

    # Single messages.

    def peer(self, me):
        """Returns the member that sends the honest votes to this one."""
        return next(one for one in self.search.honest if one != me)

    def proof(self, phase, ballot, change, signers=range(QUORUM), name=None):
        statement = phase(name or self.name, ballot, change.digest).statement
        return tuple((one, sign(one, statement)) for one in signers)

    def prepare(self, sender, ballot, change):
        return Prepare(ballot, change.digest, sign(sender, prepare(self.name, ballot, change.digest).statement))

    def commit(self, sender, prepared):
        return Commit(prepared, sign(sender, commit(self.name, prepared.ballot, prepared.change.digest).statement))

    def _prepared(self, ballot, change):
        return Prepared(ballot, change, self.proof(prepare, ballot, change))


def _before(ballot):
    return lambda protocol: protocol.ballot < ballot


def _during(ballot):
    return lambda protocol: protocol.ballot == ballot


def _outside(ballot):
    return lambda protocol: protocol.ballot != ballot
