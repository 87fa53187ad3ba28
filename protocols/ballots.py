"""Ballots: the members decide one of the changes that their leaders offer. Reconfiguration and rounds both use them.

    leader of the ballot: OFFER(change, its proof) → all
    member: on the first valid offer of a ballot: PREPARE → all
    member: on ⌊(n+f)/2⌋+1 equal prepares: lock the change, COMMIT(prepares) → all
    member: on ⌊(n+f)/2⌋+1 equal commits: DECISION(commits) → all

A ballot that takes too long is followed by another one with the next leader, which offers the change of the latest
prepares that it knows. A member with a lock prepares only what was prepared in the lock's ballot or a later one.

Guarantees, for n ≥ 3f+1 over authenticated links:

* agreement: no two honest members decide differently, under any schedule. Two quorums share an honest member, which
  prepares one change a ballot. Once a quorum has committed, no later ballot prepares another change. The induction is
  in `docs/explanation/proofs.md`;
* progress: a ballot decides if its leader is honest, and messages take less than a twelfth of its time. Ballots grow
  without a ceiling, so any bound on the delay will do.

Two rules keep honest members together without a clock that they share. A member wants a new ballot if its time is over,
or if f+1 members want it; it enters when n−f want it. If one honest member enters, all do so two message delays later.
And every lock travels with its proof in COMMIT. So a new leader knows the locks of all honest members after a short
wait, and liars cannot block it with a change that they let one member lock.

Crashes: `Votes` must be durable before anything is sent. The signer must never forget a vote.

Source: Castro and Liskov, "Practical Byzantine fault tolerance", 1999, and Buchman, Kwon, Milosevic, arXiv 1807.04938
(Tendermint), where locks replace the proof of a new view.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Generic, Protocol, TypeAlias, TypeVar

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Digest, PeerId, Signature, SigningRequest, Verify
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.votes import (
    C,
    Commit,
    Decision,
    Prepare,
    Prepared,
    Renewal,
    Signatures,
    Wish,
    commit,
    prepare,
    verify_decision,
)

OFFER_SHARE = 0.25
"""Share of a ballot that its leader waits for the locks of others."""


class NewOffer(Protocol):
    """A leader's message with a change that no quorum has prepared yet."""

    @property
    def ballot(self) -> int: ...

    @property
    def change(self) -> Any: ...  # noqa: ANN401  the bound of a type variable cannot be generic


N = TypeVar("N", bound=NewOffer)


@dataclass(frozen=True, slots=True)
class Votes(Generic[C]):
    """What a member must know of its ballots after a crash, besides what its signer knows.

    Args:
        ballot: the last one in which it voted.
        lock: the last change to which it committed.
    """

    ballot: int = 0
    lock: Prepared[C] | None = None
    decision: Decision[C] | None = None


@dataclass(frozen=True, slots=True)
class BallotTimer:
    """The end of a ballot, or of its leader's wait."""

    ballot: int
    ends: bool


@dataclass(frozen=True, slots=True)
class StartTimer:
    """Call `expired(timer)` after so many seconds."""

    timer: BallotTimer
    seconds: float


Vote: TypeAlias = Wish | Renewal[C] | Prepare | Commit[C] | Decision[C]
"""The messages that all ballots have."""

Said: TypeAlias = Vote[C] | N | StartTimer

_Vote: TypeAlias = tuple[int, Digest, Signature]
"""Ballot, digest of the change, and signature."""


class Ballots(ABC, Generic[C, N]):
    """One member's votes on one decision. A subclass says what may be offered, and calls `_vote` after each input.

    Args:
        party: the member it acts as.
        name: 32 bytes that no other ballots have.
        votes: the last that were stored.
        ballot_s: seconds of the first ballot. Each further one takes as much longer.
        prompt: number of first ballots whose leaders wait for no locks. Only progress needs the wait.
    """

    def __init__(self, party: Context, name: bytes, votes: Votes[C], ballot_s: float, prompt: int = 1) -> None:
        self.party = party
        self.votes = votes
        self.ballot = votes.ballot
        self._name = name
        self._ballot_s = ballot_s
        self._prompt = prompt
        self._wishes = dict.fromkeys(party.committee.members, 0) | {party.me: self.ballot}
        self._may_offer = self.ballot < prompt
        self._offers: dict[PeerId, N | Renewal[C]] = {}
        """Each leader's first valid offer in its latest ballot, which this member may not have entered yet."""
        self._prepares: dict[PeerId, _Vote] = {}
        self._commits: dict[PeerId, _Vote] = {}
        """Each member's vote in its latest ballot."""
        self._prepared = votes.lock
        """The latest change known to be prepared by a quorum."""
        self._sent: dict[type, Vote[C]] = {}
        """The latest message of each kind."""

    @property
    def decision(self) -> Decision[C] | None:
        return self.votes.decision

    @property
    def leader(self) -> PeerId:
        """Of the present ballot."""
        return self._leader(self.ballot)

    @property
    def done(self) -> bool:
        return self.decision is not None

    # What a subclass decides.

    @abstractmethod
    def _new_offer(self) -> N | None:
        """This member's offer for the present ballot, if it has one yet."""

    @abstractmethod
    def _holds(self, offer: N | Renewal[C]) -> bool:
        """Whether an honest leader may have sent this."""

    @abstractmethod
    def _supports(self, offer: N | Renewal[C]) -> bool:
        """Whether this member can prepare a valid offer now."""

    def _leader(self, ballot: int) -> PeerId:
        return PeerId(ballot % self.party.committee.n)

    def _seconds(self) -> float:
        """The time of the present ballot. It must grow without a ceiling."""
        return self._ballot_s * (self.ballot + 1)

    def _sign(self, request: SigningRequest) -> Signature | None:
        return self.party.signer.sign(request)

    # Inputs.

    def _expire(self, timer: BallotTimer) -> bool:
        """Take the end of a timer. Returns whether it still matters."""
        if self.done or timer.ballot != self.ballot:
            return False
        if timer.ends:
            self._wish(self.party.me, self.ballot + 1)
        else:
            self._may_offer = True
        return True

    def _wish(self, member: PeerId, ballot: int) -> None:
        self._wishes[member] = max(self._wishes[member], ballot)

    def _said(self) -> list[Vote[C] | N]:
        """What a peer may have missed."""
        offer = self._offer
        leads = self._leader(self.ballot) == self.party.me
        return [*self._sent.values(), *([offer] if offer is not None and leads else [])]

    # Messages: each method returns whether the message is valid, and keeps nothing of an invalid one.

    def _take_ballot(self, sender: PeerId, message: Vote[C] | N) -> bool:
        match message:
            case Wish(ballot):
                self._wish(sender, ballot)
                return True
            case Prepare(ballot, digest, signature):
                return self._take_vote(self._prepares, prepare, sender, (ballot, digest, signature))
            case Commit(prepared, signature):
                return self._take_commit(sender, prepared, signature)
            case Decision():
                if not verify_decision(message, *self._checks):
                    return False
                self.votes = replace(self.votes, decision=message)
                return True
            case _:
                return self._take_offer(sender, message)

    def _take_offer(self, sender: PeerId, offer: N | Renewal[C]) -> bool:
        if sender != self._leader(offer.ballot):
            return False
        if offer.ballot < self.ballot or (sender in self._offers and offer.ballot <= self._offers[sender].ballot):
            return True
        if not self._holds(offer):
            return False
        self._offers[sender] = offer
        return True

    def _take_commit(self, sender: PeerId, prepared: Prepared[C], signature: Signature) -> bool:
        """Keep the vote, and its proof if that is the latest one. The vote counts by its own signature."""
        is_latest = self._prepared is None or prepared.ballot > self._prepared.ballot
        if is_latest and not prepared.holds(*self._checks):
            return False
        if not self._take_vote(self._commits, commit, sender, (prepared.ballot, prepared.change.digest, signature)):
            return False
        if is_latest:
            self._prepared = prepared
        return True

    def _take_vote(
        self,
        votes: dict[PeerId, _Vote],
        request: Callable[[bytes, int, Digest], SigningRequest],
        sender: PeerId,
        vote: _Vote,
    ) -> bool:
        ballot, digest, signature = vote
        if sender in votes and ballot <= votes[sender][0]:
            return True
        if not self.party.verify(sender, request(self._name, ballot, digest).statement, signature):
            return False
        votes[sender] = vote
        return True

    # Rules: each acts once when its condition holds.

    def _vote(self) -> list[Said[C, N]]:
        """Apply all rules. Returns timers, and messages for all other members."""
        out = self._change_ballot() if any(self._wishes.values()) else []
        out += self._make_offer()
        if self._offers or self._prepared is not None:
            out += self._prepare()
            out += self._lock()
            self._count_commits()
        return out

    def _change_ballot(self) -> list[Said[C, N]]:
        me, committee = self.party.me, self.party.committee
        others_want = sorted(self._wishes.values(), reverse=True)[committee.ready_amplification_quorum - 1]
        self._wishes[me] = wish = max(self._wishes[me], others_want)
        ballot = sorted(self._wishes.values(), reverse=True)[committee.gather_quorum - 1]
        said = self._say(Wish(wish)) if wish else []
        if ballot <= self.ballot:
            return said
        self.ballot, self._may_offer = ballot, ballot < self._prompt
        return [*said, *self._start_timers()]

    def _make_offer(self) -> list[Said[C, N]]:
        """Offer what may be decided already; else something new."""
        if self._leader(self.ballot) != self.party.me or not self._may_offer or self._offer is not None:
            return []
        if self._prepared is not None and self._prepared.ballot >= self.ballot:
            return []
        offer = self._new_offer() if self._prepared is None else Renewal(self.ballot, self._prepared)
        if offer is None:
            return []
        self._offers[self.party.me] = offer
        return [offer]

    def _prepare(self) -> list[Said[C, N]]:
        offer = self._offer
        if offer is None or self._has_voted(self._prepares, self.ballot):
            return []
        if not (self._respects_lock(offer) and self._supports(offer)):
            return []
        digest = offer.change.digest
        signature = self._sign(prepare(self._name, self.ballot, digest))
        if signature is None:  # it prepared another one before a crash
            return []
        self._prepares[self.party.me] = self.ballot, digest, signature
        self.votes = replace(self.votes, ballot=self.ballot)
        return self._say(Prepare(self.ballot, digest, signature))

    def _respects_lock(self, offer: N | Renewal[C]) -> bool:
        """Whether a quorum prepared the offered change in the lock's ballot or a later one."""
        lock = self.votes.lock
        return lock is None or (isinstance(offer, Renewal) and offer.prepared.ballot >= lock.ballot)

    def _lock(self) -> list[Said[C, N]]:
        """Lock what a quorum prepared in this ballot, and commit to it."""
        self._count_prepares()
        prepared = self._prepared
        if prepared is not None and prepared.ballot == self.ballot and prepared is not self.votes.lock:
            self.votes = replace(self.votes, ballot=self.ballot, lock=prepared)
        lock = self.votes.lock
        if lock is None or self._has_voted(self._commits, lock.ballot):
            return []
        digest = lock.change.digest
        signature = self._sign(commit(self._name, lock.ballot, digest))
        if signature is None:
            return []
        self._commits[self.party.me] = lock.ballot, digest, signature
        return self._say(Commit(lock, signature))

    def _count_prepares(self) -> None:
        if self._offer is None or (self._prepared is not None and self._prepared.ballot >= self.ballot):
            return
        change = self._offer.change
        if signatures := self._quorum(self._prepares, self.ballot, change):
            self._prepared = Prepared(self.ballot, change, signatures)

    def _count_commits(self) -> None:
        if self._prepared is None:
            return
        ballot, change = self._prepared.ballot, self._prepared.change
        if signatures := self._quorum(self._commits, ballot, change):
            self.votes = replace(self.votes, decision=Decision(ballot, change, signatures))

    # Parts of the rules.

    @property
    def _checks(self) -> tuple[bytes, Committee, Verify]:
        return self._name, self.party.committee, self.party.verify

    @property
    def _offer(self) -> N | Renewal[C] | None:
        """The first valid one of this ballot."""
        offer = self._offers.get(self._leader(self.ballot))
        return offer if offer is not None and offer.ballot == self.ballot else None

    def _say(self, message: Vote[C]) -> list[Said[C, N]]:
        """Send a message to all, unless it is the last one of its kind."""
        if self._sent.get(type(message)) == message:
            return []
        self._sent[type(message)] = message
        return [message]

    def _start_timers(self) -> list[StartTimer]:
        seconds = self._seconds()
        timers = [StartTimer(BallotTimer(self.ballot, ends=True), seconds)]
        if self._leader(self.ballot) == self.party.me and not self._may_offer:
            timers.append(StartTimer(BallotTimer(self.ballot, ends=False), OFFER_SHARE * seconds))
        return timers

    def _has_voted(self, votes: dict[PeerId, _Vote], ballot: int) -> bool:
        return self.party.me in votes and votes[self.party.me][0] == ballot

    def _quorum(self, votes: dict[PeerId, _Vote], ballot: int, change: C) -> Signatures:
        """The signatures of a quorum on this change in this ballot, or none."""
        wanted, quorum = (ballot, change.digest), self.party.committee.echo_quorum
        signatures = sorted((member, vote[2]) for member, vote in votes.items() if vote[:2] == wanted)
        return tuple(signatures[:quorum]) if len(signatures) >= quorum else ()
