"""Implements the ballots of one round, in which the members agree on the set of updates that count.

    member: once it waits for no more updates: LISTING(origins of its certificates) → all
    member: on a list or an offer with a certificate that it lacks: MISSING(origins) → its sender
    leader: on n−f lists of which it has all certificates: OFFER(their union, the lists) → all
    member: prepares an offer once it has all its certificates, and the same base state

No leader can omit an update that f+1 honest members listed: one of them is among any n−f. The first leader changes with
each round. The clock of a ballot runs only once n−f members have listed, so training may take any time.

A leader that takes over waits for the others' locks, unless it takes over before the members have listed. So a leader
that is passed over during the training costs no time, and one that leaves a lock behind does not block its successor.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace

from p2pnode.protocols.ballots import OFFER_SHARE, Ballots, BallotTimer, StartTimer, Votes
from p2pnode.protocols.effects import Certificate, ReportFault
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, PeerId, Signature, SigningRequest, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.rounds.effects import After, Keep, RoundEffect, RoundTimer, SendRound, Wait
from p2pnode.protocols.rounds.gate import OPEN, Gate, Objection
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
from p2pnode.protocols.votes import Decision, Renewal, commit, prepare

BALLOT_S = 2.0
"""The least timeout, in seconds, of each of a round's first f+1 ballots that run. A leader that stalls costs this time.

One of those leaders is honest. So if they all fail, messages are slow, and each further timeout grows by the first one.
"""

UNDECIDED_SHARE = 0.25
"""The share of a ballot's usual time after which a member that has committed sends the decision to peers still there.

A peer needs it only if it lacks a quorum's commits, as when a link is down.
"""

_CHECKED_BALLOTS = 1024
"""The number of ballots in which a restarted member asks its signer for votes that its round log has lost.

So many ballots take twelve days.
"""


class RoundBallots(Ballots[Choice, UnionOffer]):
    """One member's part in the consensus that chooses which updates count in one round.

    Each member signs a list of the updates for which it holds certificates. A leader offers the union of n−f lists.

    Args:
        party: The member that this instance acts as.
        slot: The round.
        votes: The voting state that the member stored last for this round.
        certificates: The valid certificates of updates that the member holds, by origin. The caller adds to them.
        gate: The member's own conditions on the updates that count.
    """

    def __init__(
        self,
        party: Context,
        slot: Slot,
        votes: Votes[Choice],
        certificates: Mapping[PeerId, Certificate],
        gate: Gate = OPEN,
    ) -> None:
        super().__init__(party, round_name(party.network, slot), votes, BALLOT_S)
        self.slot = slot
        self.base: Digest | None = None
        """The digest of the state from which the member starts this round, once n−f members vouch for it."""
        self.lists: dict[PeerId, Listing] = {}
        self.timed = False
        """True once n−f members have sent their lists, from which point on the ballots have timeouts."""
        self.timeout_s = BALLOT_S
        """The timeout of each of the first f+1 ballots that run. The caller may raise it while `timed` is False."""
        self._usual_s = BALLOT_S
        self._certificates = certificates
        self._gate = gate
        self._stored = votes
        self._passed: set[int] = set()
        """The ballots that lengthen no timeout: those passed over, and those that ended before the lists were due."""
        self._abstains = False
        self._asked: dict[PeerId, set[PeerId]] = {member: set() for member in party.committee.members}
        self._answered: dict[PeerId, set[PeerId]] = {member: set() for member in party.committee.members}
        self._ignored: set[PeerId] = set()

    @property
    def lists_are_due(self) -> bool:
        """Returns whether this member has listed every update, or holds the lists of n−f members that it listed.

        Until then, one Byzantine member can leave an honest leader without n−f lists: it makes one member wait for its
        update, and sends its list to the others only. If this member has listed every update, its peers get the
        certificates from it, and stop waiting.
        """
        own, committee = self.lists.get(self.party.me), self.party.committee
        if own is None:
            return False
        return len(own.origins) == committee.n or len(self.lists.keys() & own.origins) >= committee.gather_quorum

    @property
    def objection(self) -> Objection | None:
        """Returns why this member must not yet list the updates for which it holds certificates, or None if it may."""
        return self._gate.objection(self.slot, {one: of.signed.header.digest for one, of in self._certificates.items()})

    @property
    def extra_wait_s(self) -> float:
        """Returns the seconds by which a grown timeout lengthens the present leader's wait for locks."""
        return max(0.0, self._wait_seconds() - OFFER_SHARE * self._usual_s)

    def leader_of_lock_before(self, ballot: int) -> PeerId | None:
        """Returns the leader of the last ballot that a quorum is known to have prepared, if it precedes `ballot`."""
        prepared = self._prepared
        return self._leader(prepared.ballot) if prepared is not None and prepared.ballot < ballot else None

    def abstain_if_votes_are_lost(self) -> bool:
        """Stops this member from voting in the round if its stored voting state is outdated. Returns whether it is.

        The state is outdated if the signer knows of a later vote than `votes` does. The member may then have forgotten
        a lock, and a further vote could break it.
        """
        locked = -1 if self.votes.lock is None else self.votes.lock.ballot
        self._abstains = not self.done and any(
            self.party.signer.reserved(self._in_round(vote(self._name, last + later, b"")).slot_key) is not None
            for vote, last in ((prepare, self.votes.ballot), (commit, locked))
            for later in range(1, _CHECKED_BALLOTS)
        )
        return self._abstains

    def sign_list(self) -> list[RoundEffect]:
        """Signs the list of the origins whose certified updates this member holds now, and sends it to all members."""
        origins = tuple(sorted(self._certificates))
        signature = self._sign(listing(self._name, origins))
        if signature is None:
            return []
        self.lists[self.party.me] = own = Listing(origins, signature)
        return [self._send(own)]

    def handle(self, sender: PeerId, message: Choosing) -> list[RoundEffect]:
        """Processes a peer's list, request for certificates, or ballot message, and returns the effects.

        A peer that sends an invalid message is reported, and its further ones are ignored in this round.
        """
        if self.done or sender in self._ignored:
            return []
        if isinstance(message, Missing):
            # A peer gets each certificate once on a link, so repeated requests cause no further traffic.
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
        """Repeats this member's list, votes and requests for a peer that has entered the round or has a new link."""
        self._asked[peer].clear()
        self._answered[peer].clear()
        own = [self.lists[self.party.me]] if self.party.me in self.lists else []
        said: list[Body] = [*own, *self._said()]
        return [*(self._send(message, peer) for message in said), *self._ask(peer)]

    def proceed(self, able: Collection[PeerId], usual_s: float = BALLOT_S) -> list[RoundEffect]:
        """Applies all voting rules, and returns the effects. A request to store changed votes comes first.

        `able` has the members that are expected to lead promptly. This member passes over the others.
        `usual_s` is a ballot's usual time.
        """
        out: list[RoundEffect] = []
        self._usual_s = usual_s
        if not self.done:
            ballot, said = None, []
            while ballot != self.ballot:  # The member may enter a ballot whose leader it must pass over too.
                ballot = self.ballot
                self._pass_over(able)
                said += self._vote()
            if not self.timed and len(self.lists) >= self.party.committee.gather_quorum:
                self.timed = True
                said += self._start_timers()
            out = [
                After(RoundTimer(self.slot, one.timer), one.seconds) if isinstance(one, StartTimer) else self._send(one)
                for one in said
            ]
        # The votes must be on disk before any of them leaves. Otherwise a crash could make the member forget its lock.
        if self.votes is not self._stored and self.votes != self._stored:
            if self.decision is not None:
                out = [self._tell(self.decision)]
            self._stored = self.votes
            out.insert(0, Keep(self.slot, self.votes))
        return out

    def _pass_over(self, able: Collection[PeerId]) -> None:
        """Wishes for the next ballot that an able member leads, without waiting for a timeout.

        Honest leaders may be passed over too, so f ballots would not be enough to pass over every Byzantine one. Only
        the first n−1 ballots are passed over, so that the round goes on even if no member seems able.
        """
        for ballot in range(self.ballot, self.party.committee.n - 1):
            leader = self._leader(ballot)
            if leader in able and leader not in self._ignored:
                break
            self._passed.add(ballot)
            self._wish(self.party.me, ballot + 1)

    def _tell(self, decision: Decision[Choice]) -> RoundEffect:
        """Returns the effect that sends a new decision, or a timer at whose end the caller must send it.

        Peers that already have this member's commit usually decide by themselves. So only those that are still in the
        round after a while get the decision, which has the signatures of a whole quorum.
        """
        if self._stored.lock is None or self._stored.lock.ballot != decision.ballot:
            return self._send(decision)
        return After(RoundTimer(self.slot, Wait.UNDECIDED), UNDECIDED_SHARE * self._usual_s)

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
        """Asks a peer for the certificates that its list or offer names, and that this member lacks.

        A Byzantine origin may have sent its certificate to some members only.
        """
        named = set(self.lists[peer].origins if peer in self.lists else ())
        if isinstance(offer := self._offers.get(peer), UnionOffer):
            named.update(offer.change.origins)
        missing = named.difference(self._certificates, self._asked[peer])
        self._asked[peer] |= missing
        return [self._send(Missing(tuple(sorted(missing))), peer)] if missing else []

    def _choice(self, origins: Members) -> Choice | None:
        """Returns the decision that would count the updates of these origins, starting from this member's state.

        Returns None while a certificate is missing, or n−f members have not yet vouched for the state.
        """
        if self.base is None or not all(origin in self._certificates for origin in origins):
            return None
        return Choice(self.base, tuple((one, self._certificates[one].signed.header.digest) for one in origins))

    def _new_offer(self) -> UnionOffer | None:
        """Returns the union of all lists whose certificates this member holds, as an offer,
        or None if fewer than n−f are.
        """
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
        # A new choice must match this member's own state and certificates. A renewal needs no such check, because the
        # honest members of the quorum that first prepared it have made the check.
        if isinstance(offer, Renewal):
            return True
        choice = offer.change
        return choice == self._choice(choice.origins) and self._gate.objection(self.slot, dict(choice.updates)) is None

    def _leader(self, ballot: int) -> PeerId:
        return super()._leader(self.party.network[0] + self.slot.step + ballot)

    def _seconds(self) -> float:
        # The timeout grows only after f+1 ballots have run, since up to f leaders may stall on purpose.
        return self.timeout_s * max(1, self.ballot - len(self._passed) - self.party.committee.f + 1)

    def _wait_seconds(self) -> float:
        # An offer has the lists of n−2f honest members. So before these are sent, no member can have a lock.
        if len(self.lists) < self.party.committee.honest_in_gather:
            return 0.0
        # Until the timeout grows, slow peers do not lengthen the wait, since leaders are judged by the usual time.
        return super()._wait_seconds() if self._seconds() > self.timeout_s else OFFER_SHARE * self._usual_s

    def _leave(self, ballots: range) -> None:
        # A ballot that fails for lack of lists is no sign of slow messages. But Byzantine members can withhold their
        # lists for ever, so from ballot 2n on the timeout grows in any case.
        if not self.lists_are_due:
            self._passed.update(range(ballots.start, min(ballots.stop, 2 * self.party.committee.n)))

    def _start_timers(self) -> list[StartTimer]:
        return super()._start_timers() if self.timed else []

    def _sign(self, request: SigningRequest) -> Signature | None:
        return None if self._abstains else super()._sign(self._in_round(request))

    def _in_round(self, request: SigningRequest) -> SigningRequest:
        """Returns the signing request with this round's step, and with the round's name in its key.

        The signer then keeps the votes of different rounds apart, and forgets them together with their step.
        """
        return replace(request, step=self.slot.step, slot_key=f"{request.slot_key} of {self.slot.slot_key}")

    def _send(self, message: Body, to: PeerId | None = None) -> SendRound:
        return SendRound(RoundMessage(self.slot, message), None if to is None else (to,))
