"""Implements Byzantine consensus on one value, by a sequence of ballots with rotating leaders.

The value is called a *change*. Reconfiguration decides a change of the network, and each round one of the common state.

    leader of the ballot: OFFER(change, its proof) → all
    member: on the first valid offer of a ballot: PREPARE → all
    member: on ⌊(n+f)/2⌋+1 equal prepares: lock the change, COMMIT(prepares) → all
    member: on ⌊(n+f)/2⌋+1 equal commits: DECISION(commits) → all

A ballot that takes too long is followed by another one with the next leader, which offers the change of the latest
prepares that it knows. A member with a lock prepares only what was prepared in the lock's ballot or a later one.

Guarantees, for n ≥ 3f+1 over authenticated links:

* agreement: no two honest members decide differently, under any schedule. Two quorums share an honest member, which
  prepares one change a ballot. Once a quorum has committed, no later ballot prepares another change. The induction is
  in `docs/specification/proofs.md`;
* progress: a ballot decides if its leader is honest, and messages take less than a twelfth of its time. Ballots grow
  without a ceiling, so any bound on the delay will do.

Two rules keep honest members together without a clock that they share. A member wants a new ballot if its time is over,
or if f+1 members want it; it enters when n−f want it. If one honest member enters, all do so two message delays later.
And every lock travels with its proof in COMMIT. So a new leader knows the locks of all honest members after a short
wait, and Byzantine members cannot block it with a change that they let one member lock.

To survive crashes, the caller must make `Votes` durable before it sends anything. The signer must never forget a vote.

Source: Castro and Liskov, "Practical Byzantine fault tolerance", 1999, and Buchman, Kwon, Milosevic, arXiv 1807.04938
(Tendermint), where locks replace the proof of a new view.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Protocol

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Digest, PeerId, Signature, SigningRequest, Verify
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.votes import (
    Commit,
    Decidable,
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
"""The share of a ballot's time that its leader waits to learn the other members' locks, before it makes an offer."""


class NewOffer(Protocol):
    """The interface of a leader's message that proposes a new value (`change`), which no quorum has prepared yet."""

    @property
    def ballot(self) -> int: ...

    @property
    def change(self) -> Any: ...  # noqa: ANN401  the bound of a type variable cannot be generic


@dataclass(frozen=True, slots=True)
class Votes[C: Decidable]:
    """The voting state that a member must store on disk to stay safe after a crash, besides what its signer stores.

    Args:
        ballot: The last ballot in which the member voted.
        lock: The last change to which the member committed, with the proof that a quorum prepared it.
        decision: The decided change with its proof, once the member knows it.
    """

    ballot: int = 0
    lock: Prepared[C] | None = None
    decision: Decision[C] | None = None


@dataclass(frozen=True, slots=True)
class BallotTimer:
    """A timer of one ballot.

    It marks the ballot's timeout if `ends` is true, and else the time for its leader to offer.
    """

    ballot: int
    ends: bool


@dataclass(frozen=True, slots=True)
class StartTimer:
    """The effect that asks the caller to call `expired(timer)` after `seconds`."""

    timer: BallotTimer
    seconds: float


type Vote[C: Decidable] = Wish | Renewal[C] | Prepare | Commit[C] | Decision[C]
"""The messages that every kind of ballots uses. Only the leader's new offer differs between the kinds."""

type Said[C: Decidable, N: NewOffer] = Vote[C] | N | StartTimer
"""An output of the ballots: a message for all other members, or a timer to start."""

type _Vote = tuple[int, Digest, Signature]
"""One member's vote: the ballot, the digest of the change, and the member's signature."""


class Ballots[C: Decidable, N: NewOffer](ABC):
    """One member's part in a Byzantine consensus on one value, with prepare and commit votes under rotating leaders.

    A subclass defines which values may be offered, and calls `_vote` after each input.

    Args:
        party: The member that this instance acts as.
        name: 32 bytes that identify this consensus instance. Every vote signs them, so it counts in no other instance.
        votes: The voting state that the member stored last.
        ballot_s: The timeout of the first ballot, in seconds. The second waits twice as long, and so on.
    """

    def __init__(self, party: Context, name: bytes, votes: Votes[C], ballot_s: float) -> None:
        self.party = party
        self.votes = votes
        self.ballot = votes.ballot
        self._name = name
        self._ballot_s = ballot_s
        self._wishes = dict.fromkeys(party.committee.members, 0) | {party.me: self.ballot}
        self._may_offer = self.ballot == 0
        self._offers: dict[PeerId, N | Renewal[C]] = {}
        """Each leader's first valid offer in its latest ballot. This member may not have entered that ballot yet."""
        self._prepares: dict[PeerId, _Vote] = {}
        self._commits: dict[PeerId, _Vote] = {}
        """Each member's commit in the latest ballot in which it committed. `_prepares` holds its prepare likewise."""
        self._prepared = votes.lock
        """The latest change that this member knows a quorum to have prepared, with the proof."""
        self._sent: dict[type, Vote[C]] = {}
        """The latest message of each type that this member has sent, kept for retransmission."""

    @property
    def decision(self) -> Decision[C] | None:
        return self.votes.decision

    @property
    def leader(self) -> PeerId:
        """Returns the member that leads the present ballot."""
        return self._leader(self.ballot)

    @property
    def done(self) -> bool:
        return self.decision is not None

    # A subclass defines or overrides the following methods.

    @abstractmethod
    def _new_offer(self) -> N | None:
        """Returns the new value that this member would offer as leader of the present ballot,
        or None if it has none.
        """

    @abstractmethod
    def _holds(self, offer: N | Renewal[C]) -> bool:
        """Returns whether an offer is valid, so that an honest leader may have sent it. An invalid one is a fault."""

    @abstractmethod
    def _supports(self, offer: N | Renewal[C]) -> bool:
        """Returns whether this member can vote to prepare a valid offer now. A refusal is no fault of the leader."""

    def _leader(self, ballot: int) -> PeerId:
        return PeerId(ballot % self.party.committee.n)

    def _seconds(self) -> float:
        """Returns the timeout of the present ballot, in seconds.

        It must grow without a ceiling, so that it eventually exceeds any bounded delay of messages.
        """
        return self._ballot_s * (self.ballot + 1)

    def _wait_seconds(self) -> float:
        """Returns how long the leader of a ballot after the first waits to learn the others' locks, in seconds.

        With 0, it offers as soon as it enters the ballot. Only progress needs the wait.
        """
        return OFFER_SHARE * self._seconds()

    def _leave(self, ballots: range) -> None:  # noqa: B027
        """Takes note of the undecided ballots that the member leaves, before the timers of the next one start."""

    def _sign(self, request: SigningRequest) -> Signature | None:
        return self.party.signer.sign(request)

    # These methods take the inputs other than messages.

    def _expire(self, timer: BallotTimer) -> bool:
        """Handles an expired timer, and returns whether it belonged to the present, undecided ballot.

        After a ballot's timeout, the member wishes for the next ballot. After the leader's wait, it may make its offer.
        """
        if self.done or timer.ballot != self.ballot:
            return False
        if timer.ends:
            self._wish(self.party.me, self.ballot + 1)
        else:
            self._may_offer = True
        return True

    def _wish(self, member: PeerId, ballot: int) -> None:
        """Records that `member` wants to enter `ballot` or a later one. A member's wish never falls."""
        self._wishes[member] = max(self._wishes[member], ballot)

    def _said(self) -> list[Vote[C] | N]:
        """Returns the messages to repeat for a peer that may have missed them.

        They are this member's latest message of each type, and its offer if it leads the present ballot.
        """
        offer = self._offer
        leads = self._leader(self.ballot) == self.party.me
        return [*self._sent.values(), *([offer] if offer is not None and leads else [])]

    # Each of these methods takes a message and returns whether it is valid. It keeps nothing of an invalid one.

    def _take_ballot(self, sender: PeerId, message: Vote[C] | N) -> bool:
        """Verifies and records a peer's wish, offer, vote or decision. Returns False if the message is invalid."""
        match message:
            case Wish(ballot):
                self._wish(sender, ballot)
                return True
            case Prepare(ballot) if self._prepared is not None and ballot <= self._prepared.ballot:
                return True  # The member already has a quorum's prepares, so it need not check further ones.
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
        """Keeps a leader's first valid offer of a ballot.

        Returns False if the offer is invalid or not from that leader.
        """
        if sender != self._leader(offer.ballot):
            return False
        # An outdated or repeated offer is no fault. Keeping one offer for each leader bounds the memory.
        if offer.ballot < self.ballot or (sender in self._offers and offer.ballot <= self._offers[sender].ballot):
            return True
        if not self._holds(offer):
            return False
        self._offers[sender] = offer
        return True

    def _take_commit(self, sender: PeerId, prepared: Prepared[C], signature: Signature) -> bool:
        """Records a peer's commit vote, and returns whether it is valid.

        The vote counts by its own signature. The attached proof that a quorum prepared the change is verified and kept
        only if it is from a later ballot than any proof that this member knows.
        """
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
        """Records a peer's prepare or commit in `votes`, unless it has one of the same ballot or a later one there.

        Returns False if the signature of a new vote is invalid. `request` builds the statement that the peer must have
        signed.
        """
        ballot, digest, signature = vote
        if sender in votes and ballot <= votes[sender][0]:
            return True
        if not self.party.verify(sender, request(self._name, ballot, digest).statement, signature):
            return False
        votes[sender] = vote
        return True

    # Each of these rules acts once, when its condition holds.

    def _vote(self) -> list[Said[C, N]]:
        """Applies all voting rules. Returns the timers to start, and the messages for all other members."""
        out = self._change_ballot() if any(self._wishes.values()) else []
        out += self._make_offer()
        if self._offers or self._prepared is not None:
            out += self._prepare()
            out += self._lock()
            self._count_commits()
        return out

    def _change_ballot(self) -> list[Said[C, N]]:
        """Joins the wish of f+1 members for a later ballot, and enters the latest ballot that n−f members want."""
        me, committee = self.party.me, self.party.committee
        # One of f+1 members is honest, so Byzantine members alone cannot make this member give up a ballot.
        others_want = sorted(self._wishes.values(), reverse=True)[committee.ready_amplification_quorum - 1]
        self._wishes[me] = wish = max(self._wishes[me], others_want)
        # n−f wishes include f+1 honest ones. These reach every honest member, so all of them enter too.
        ballot = sorted(self._wishes.values(), reverse=True)[committee.gather_quorum - 1]
        said = self._say(Wish(wish)) if wish else []
        if ballot <= self.ballot:
            return said
        self._leave(range(self.ballot, ballot))
        self.ballot = ballot
        self._may_offer = not self._wait_seconds()
        return [*said, *self._start_timers()]

    def _make_offer(self) -> list[Said[C, N]]:
        """Makes this member's offer, once, if it leads the present ballot and its wait is over.

        It renews the latest prepared change that it knows, because that may be decided already. Without one, it offers
        a new change.
        """
        if self._leader(self.ballot) != self.party.me or not self._may_offer or self._offer is not None:
            return []
        # A renewal is valid only if its proof is from an earlier ballot.
        if self._prepared is not None and self._prepared.ballot >= self.ballot:
            return []
        offer = self._new_offer() if self._prepared is None else Renewal(self.ballot, self._prepared)
        if offer is None:
            return []
        self._offers[self.party.me] = offer
        return [offer]

    def _prepare(self) -> list[Said[C, N]]:
        """Votes to prepare the present ballot's offer, once, if the member's lock and the subclass allow that."""
        offer = self._offer
        if offer is None or self._has_voted(self._prepares, self.ballot):
            return []
        if not (self._respects_lock(offer) and self._supports(offer)):
            return []
        digest = offer.change.digest
        signature = self._sign(prepare(self._name, self.ballot, digest))
        if signature is None:  # The member prepared another change in this ballot before a crash.
            return []
        self._prepares[self.party.me] = self.ballot, digest, signature
        self.votes = replace(self.votes, ballot=self.ballot)
        return self._say(Prepare(self.ballot, digest, signature))

    def _respects_lock(self, offer: N | Renewal[C]) -> bool:
        """Returns whether this member's lock, the last change to which it committed, allows it to prepare the offer.

        A member without a lock may prepare any offer. A locked member may prepare only a change that a quorum prepared
        in the lock's ballot or a later one.
        """
        lock = self.votes.lock
        # The locked change may be decided elsewhere. If it is, every quorum of prepares from the lock's ballot on is
        # for that same change, so this rule lets no other change pass.
        return lock is None or (isinstance(offer, Renewal) and offer.prepared.ballot >= lock.ballot)

    def _lock(self) -> list[Said[C, N]]:
        """Locks the change that a quorum prepared in the present ballot, and votes to commit to the lock."""
        self._count_prepares()
        prepared = self._prepared
        # The member must not lock in a ballot that it has left: it may have prepared another change since then.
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
        """Records the present ballot's offer as prepared, once a quorum has voted to prepare it."""
        if self._offer is None or (self._prepared is not None and self._prepared.ballot >= self.ballot):
            return
        change = self._offer.change
        if signatures := self._quorum(self._prepares, self.ballot, change):
            self._prepared = Prepared(self.ballot, change, signatures)

    def _count_commits(self) -> None:
        """Decides the latest prepared change, once a quorum has committed to it in the ballot that prepared it."""
        if self._prepared is None:
            return
        ballot, change = self._prepared.ballot, self._prepared.change
        if signatures := self._quorum(self._commits, ballot, change):
            self.votes = replace(self.votes, decision=Decision(ballot, change, signatures))

    # The rules share these helpers.

    @property
    def _checks(self) -> tuple[bytes, Committee, Verify]:
        """Returns the arguments that verify a proof: the name of these ballots, the committee,
        and the signature check.
        """
        return self._name, self.party.committee, self.party.verify

    @property
    def _offer(self) -> N | Renewal[C] | None:
        """Returns the first valid offer of the present ballot's leader, or None if none has arrived."""
        offer = self._offers.get(self._leader(self.ballot))
        return offer if offer is not None and offer.ballot == self.ballot else None

    def _say(self, message: Vote[C]) -> list[Said[C, N]]:
        """Returns the message for sending to all members, or nothing if it equals the last one sent of its type."""
        if self._sent.get(type(message)) == message:
            return []
        self._sent[type(message)] = message
        return [message]

    def _start_timers(self) -> list[StartTimer]:
        timers = [StartTimer(BallotTimer(self.ballot, ends=True), self._seconds())]
        if self._leader(self.ballot) == self.party.me and not self._may_offer:
            timers.append(StartTimer(BallotTimer(self.ballot, ends=False), self._wait_seconds()))
        return timers

    def _has_voted(self, votes: dict[PeerId, _Vote], ballot: int) -> bool:
        return self.party.me in votes and votes[self.party.me][0] == ballot

    def _quorum(self, votes: dict[PeerId, _Vote], ballot: int, change: C) -> Signatures:
        """Returns an echo quorum's signatures on this change in this ballot,
        or an empty tuple if `votes` has too few.
        """
        wanted, quorum = (ballot, change.digest), self.party.committee.echo_quorum
        signatures = sorted((member, vote[2]) for member, vote in votes.items() if vote[:2] == wanted)
        return tuple(signatures[:quorum]) if len(signatures) >= quorum else ()
