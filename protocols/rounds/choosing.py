"""The ballots of one round, which choose the updates that count.

    member: once it waits for no more updates: LISTING(origins of its certificates) → all
    member: on a list or an offer with a certificate that it lacks: MISSING(origins) → its sender
    leader: on n−f lists of which it has all certificates: OFFER(their union, the lists) → all
    member: prepares an offer once it has all its certificates, and the same base state

No leader can omit an update that f+1 honest members listed: one of them is among any n−f. The first leader changes with
each round. The clock of a ballot runs only once n−f members have listed, so training may take any time.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace

from p2pnode.protocols.ballots import Ballots, BallotTimer, StartTimer, Votes
from p2pnode.protocols.effects import Certificate, ReportFault
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, PeerId, Signature, SigningRequest, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.rounds.effects import After, Keep, RoundEffect, RoundTimer, SendRound
from p2pnode.protocols.rounds.messages import (
    Body,
    Choice,
    Choosing,
    Listing,
    Members,
    Missing,
    RoundMessage,
    UnionOffer,
    is_list,
    listing,
    round_name,
)
from p2pnode.protocols.votes import Renewal, commit, prepare

BALLOT_S = 2.0
"""Seconds of each of the first f+1 ballots that run: what a leader that stalls costs.

One of their leaders is honest. So if they all fail, messages are slow, and each further ballot takes as much longer.
"""

_CHECKED_BALLOTS = 1024
"""Ballots in which a restarted member looks for votes that its disk lost. So many take twelve days."""


class RoundBallots(Ballots[Choice, UnionOffer]):
    """One member's lists and votes in one round.

    Args:
        votes: the last that were stored.
        certificates: the member's valid ones, by origin. The caller adds to them.
    """

    def __init__(
        self, party: Context, slot: Slot, votes: Votes[Choice], certificates: Mapping[PeerId, Certificate]
    ) -> None:
        # Up to f leaders in a row are passed over at once, so their successors do not wait either.
        prompt = party.committee.ready_amplification_quorum
        super().__init__(party, round_name(party.network, slot), votes, BALLOT_S, prompt)
        self.slot = slot
        self.base: Digest | None = None
        """The member's state, once n−f members vouch for it."""
        self.lists: dict[PeerId, Listing] = {}
        self.timed = False
        """Whether the clock runs."""
        self._certificates = certificates
        self._stored = votes
        self._passed: set[int] = set()
        """The ballots whose leaders the member wished to pass over."""
        self._abstains = False
        self._asked: dict[PeerId, set[PeerId]] = {member: set() for member in party.committee.members}
        self._answered: dict[PeerId, set[PeerId]] = {member: set() for member in party.committee.members}
        self._ignored: set[PeerId] = set()

    def abstain_if_votes_are_lost(self) -> bool:
        """Sign nothing more if the signer knows of a vote that `votes` lacks: the member might break its lock."""
        locked = -1 if self.votes.lock is None else self.votes.lock.ballot
        self._abstains = not self.done and any(
            self.party.signer.reserved(self._in_round(vote(self._name, last + later, b"")).slot_key) is not None
            for vote, last in ((prepare, self.votes.ballot), (commit, locked))
            for later in range(1, _CHECKED_BALLOTS)
        )
        return self._abstains

    def sign_list(self) -> list[RoundEffect]:
        """List the present certificates."""
        origins = tuple(sorted(self._certificates))
        signature = self._sign(listing(self._name, origins))
        if signature is None:
            return []
        self.lists[self.party.me] = own = Listing(origins, signature)
        return [self._send(own)]

    def handle(self, sender: PeerId, message: Choosing) -> list[RoundEffect]:
        """Take a message. After an invalid one, the sender's others are ignored."""
        if self.done or sender in self._ignored:
            return []
        if isinstance(message, Missing):
            due = sorted(set(message.origins).intersection(self._certificates) - self._answered[sender])
            self._answered[sender].update(due)
            return [self._send(self._certificates[origin], sender) for origin in due]
        if self._take_list(sender, message) if isinstance(message, Listing) else self._take_ballot(sender, message):
            return self._ask(sender) if isinstance(message, Listing | UnionOffer) else []
        self._ignored.add(sender)
        return [ReportFault(sender, Fault.MALFORMED)]

    def expired(self, timer: BallotTimer) -> None:
        self._expire(timer)

    def retransmit(self, peer: PeerId) -> list[RoundEffect]:
        """Repeat all that a peer needs, which has entered the round or has a new link."""
        self._asked[peer].clear()
        self._answered[peer].clear()
        own = [self.lists[self.party.me]] if self.party.me in self.lists else []
        said: list[Body] = [*own, *self._said()]
        return [*(self._send(message, peer) for message in said), *self._ask(peer)]

    def proceed(self, able: Collection[PeerId]) -> list[RoundEffect]:
        """Apply all rules. The member wishes to pass over the first leaders unless they are `able`."""
        out: list[RoundEffect] = []
        if not self.done:
            for ballot in range(self.ballot, self._prompt - 1):
                leader = self._leader(ballot)
                if leader in able and leader not in self._ignored:
                    break
                self._passed.add(ballot)
                self._wish(self.party.me, ballot + 1)
            said = self._vote()
            if not self.timed and len(self.lists) >= self.party.committee.gather_quorum:
                self.timed = True
                said += self._start_timers()
            out = [
                After(RoundTimer(self.slot, one.timer), one.seconds) if isinstance(one, StartTimer) else self._send(one)
                for one in said
            ]
        if self.votes is not self._stored and self.votes != self._stored:
            self._stored = self.votes
            out = [Keep(self.slot, self.votes), *(out if self.decision is None else [self._send(self.decision)])]
        return out

    def _take_list(self, sender: PeerId, listed: Listing) -> bool:
        if self.lists.get(sender) == listed:
            return True
        if not is_list(listed.origins, self.party.committee):
            return False
        if not self.party.verify(sender, listing(self._name, listed.origins).statement, listed.signature):
            return False
        self.lists[sender] = listed
        return True

    def _ask(self, peer: PeerId) -> list[RoundEffect]:
        """Ask a peer for the certificates that it named: their origin may have sent them to some members only."""
        named = set(self.lists[peer].origins if peer in self.lists else ())
        if isinstance(offer := self._offers.get(peer), UnionOffer):
            named.update(offer.change.origins)
        missing = named.difference(self._certificates, self._asked[peer])
        self._asked[peer] |= missing
        return [self._send(Missing(tuple(sorted(missing))), peer)] if missing else []

    def _choice(self, origins: Members) -> Choice | None:
        """The choice of these members' updates; None while a certificate or the base is unknown."""
        if self.base is None or not all(origin in self._certificates for origin in origins):
            return None
        return Choice(self.base, tuple((one, self._certificates[one].signed.header.digest) for one in origins))

    def _new_offer(self) -> UnionOffer | None:
        lists = tuple(
            (member, listed.origins, listed.signature)
            for member, listed in sorted(self.lists.items())
            if self._certificates.keys() >= set(listed.origins)
        )
        if len(lists) < self.party.committee.gather_quorum:
            return None
        choice = self._choice(tuple(sorted({one for _, origins, _ in lists for one in origins})))
        return None if choice is None else UnionOffer(self.ballot, choice, lists)

    def _holds(self, offer: UnionOffer | Renewal[Choice]) -> bool:
        return offer.holds(*self._checks)

    def _supports(self, offer: UnionOffer | Renewal[Choice]) -> bool:
        return isinstance(offer, Renewal) or offer.change == self._choice(offer.change.origins)

    def _leader(self, ballot: int) -> PeerId:
        return super()._leader(self.party.network[0] + self.slot.step + ballot)

    def _seconds(self) -> float:
        return BALLOT_S * max(1, self.ballot - len(self._passed) - self.party.committee.f + 1)

    def _start_timers(self) -> list[StartTimer]:
        return super()._start_timers() if self.timed else []

    def _sign(self, request: SigningRequest) -> Signature | None:
        return None if self._abstains else super()._sign(self._in_round(request))

    def _in_round(self, request: SigningRequest) -> SigningRequest:
        """The signer keeps the votes of rounds apart, and forgets them with their step."""
        return replace(request, step=self.slot.step, slot_key=f"{request.slot_key} of {self.slot.slot_key}")

    def _send(self, message: Body, to: PeerId | None = None) -> SendRound:
        return SendRound(RoundMessage(self.slot, message), None if to is None else (to,))
