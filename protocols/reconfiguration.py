"""Reconfiguration: members decide how and when their network ends, and what follows. Training goes on meanwhile.

    owner: APPROVAL(document) → all, at any time, for any number of documents
    member: once it knows a quorum's approvals of one document: STOP(its step + margin) → all, once
    leader of the ballot: on n−f stops: OFFER(document, last of these stops) → all
    members: decide one offer, by `p2pnode.protocols.ballots`

Guarantees, for n ≥ 3f+1 over authenticated links, with S the step of the decision:

* one history: no two honest members decide differently, under any schedule;
* the step is agreed: no honest member completes step S or a later one. Of n−f stops, n−2f are honest. So at most 2f
  members take part in step S, and a step needs n−f. Nor has anyone completed it before: one of its n−2f honest
  participants would be among the stops. A recipe that waits for fewer members must wait for 2f+1 at least;
* no late end: S is at most `STOP_MARGIN` + `STOP_SPREAD` steps after the step in which an honest member signed its
  stop. Where members skip steps, ballots after the first f+1 allow `STOP_SPREAD_MAX` in place of `STOP_SPREAD`;
* owners decide: a quorum of members approved the document;
* progress: if n−f honest members approve one document, and the delay of messages has a bound, all honest members
  decide. Approvals of several documents exclude nothing, and a document that loses is void.

From the first stops on, training needs a decision, and so a network that becomes timely.

Crashes: the caller stores `Memory` when told to, before it sends anything else. The signer must never forget a vote.

Cost: five message delays after the last approval; at most 5(n−1) messages of each member and n−1 offers in the first
ballot, 3(n−1) and n−1 offers in each further one.

The stops are our own. `docs/explanation/proofs.md` has the proofs.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from p2pnode.protocols.ballots import Ballots, Votes
from p2pnode.protocols.ballots import BallotTimer as BallotTimer
from p2pnode.protocols.ballots import StartTimer as StartTimer
from p2pnode.protocols.change import (
    DOCUMENT_BYTES_MAX,
    STOP_KEY,
    STOP_MARGIN,
    STOP_SPREAD,
    STOP_SPREAD_MAX,
    Approval,
    Carried,
    Change,
    ChangeMessage,
    Decision,
    Offer,
    Prepared,
    Renewal,
    Signatures,
    Stop,
    approval,
    are_close,
    document_digest,
    step_of_stop,
    stop,
)
from p2pnode.protocols.committee import RECONFIGURATION
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.errors import UsageError
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, PeerId, Signature
from p2pnode.protocols.protocol import Context

OPEN_DOCUMENTS_MAX = 8
"""Documents that a member approves at a time. A newer one replaces the oldest."""

NEW_DOCUMENTS_MAX = 128
"""Documents that a member may be the first to approve. Each takes the others some milliseconds, or 100 in a network of
1,000. It may approve any number that others know."""

BALLOT_S = 4.0
"""Seconds of the first ballot. Each further one takes as much longer."""


@dataclass(frozen=True, slots=True)
class Memory:
    """What a member must know after a crash, besides what its signer knows.

    Args:
        carried: the document for which it stopped.
        ballot: the last one in which it voted.
        lock: the last change to which it committed.
        decision: the end of the network.
    """

    carried: Carried | None = None
    ballot: int = 0
    lock: Prepared | None = None
    decision: Decision | None = None


@dataclass(frozen=True, slots=True)
class Remember:
    """Store this durably in place of the last one, before the effects that follow."""

    memory: Memory


@dataclass(frozen=True, slots=True)
class SendChange:
    """Send `message` to one member; to every other one where `to` is None."""

    message: ChangeMessage
    to: PeerId | None = None


@dataclass(frozen=True, slots=True)
class Decided:
    """The protocol's output: the network takes no step from `decision.change.step` on."""

    decision: Decision


ChangeEffect: TypeAlias = SendChange | Remember | StartTimer | Decided | ReportFault


class Reconfiguration(Ballots[Change, Offer]):
    """One member's part in the end of one network. Outputs `Decided(decision)` once.

    Args:
        party: the member it acts as.
        steps: after which the network ends in any case.
        present_step: the last step in which the member took part, also before a crash.
        acceptable: whether a document applies to this network, whatever step S ≤ `steps` it takes effect in. All honest
            members must agree on it.
        memory: the last that was to be stored.
        skips_steps: whether an honest member may be in a step although n−f have not taken part in the one before.

    Raises:
        UsageError: if the committee is too small.
    """

    def __init__(
        self,
        party: Context,
        steps: int,
        present_step: Callable[[], int],
        acceptable: Callable[[bytes], bool],
        memory: Memory | None = None,
        *,
        skips_steps: bool = False,
    ) -> None:
        if not RECONFIGURATION.covers(party.committee):
            raise UsageError(f"a network changes only with {RECONFIGURATION}, not with {party.committee}")
        self._stored = memory = memory or Memory()
        super().__init__(party, party.network, Votes(memory.ballot, memory.lock, memory.decision), BALLOT_S)
        self._carried = memory.carried
        self._own_stop: Stop | None = None
        self.steps = steps
        self._present_step = present_step
        self._skips_steps = skips_steps
        self._judge = acceptable
        self._judged: dict[Digest, bool] = {}
        """Whether each document that was checked is acceptable."""
        self._new_documents = Counter[PeerId]()
        """How many of them each member was the first to approve."""
        self._approvals: dict[PeerId, dict[bytes, Signature]] = {member: {} for member in party.committee.members}
        self._stops: dict[PeerId, tuple[int, Signature]] = {}
        self._ignored: set[PeerId] = set()

    @property
    def memory(self) -> Memory:
        return Memory(self._carried, self.votes.ballot, self.votes.lock, self.votes.decision)

    @property
    def end(self) -> int:
        """The first step in which this member must take no part: by the decision, by its promise, or by the genesis."""
        if self.decision is not None:
            return self.decision.change.step
        promised = self.party.signer.reserved(STOP_KEY)
        return self.steps if promised is None else step_of_stop(promised)

    @property
    def waits(self) -> bool:
        """Whether this member promised to stop, and knows no decision."""
        return not self.done and self.party.signer.reserved(STOP_KEY) is not None

    @property
    def approvals(self) -> dict[bytes, tuple[PeerId, ...]]:
        """The open documents, and the members that approve each."""
        documents = dict.fromkeys(document for approved in self._approvals.values() for document in approved)
        return {document: tuple(member for member, _ in self._approvals_of(document)) for document in documents}

    # Inputs.

    def start(self) -> list[ChangeEffect]:
        """Go on after a restart. Comes once, first."""
        return self._proceed()

    def approve(self, document: bytes) -> list[ChangeEffect]:
        """The member's owner approves a document. The caller repeats it after a restart.

        Raises:
            UsageError: if the document is not acceptable.
        """
        if len(document) > DOCUMENT_BYTES_MAX or not self._acceptable(document):
            raise UsageError("this document does not apply to this network")
        if self.done or document in self._approvals[self.party.me]:
            return []
        signature = self.party.signer.sign(approval(self.party.network, document))
        if signature is None:
            return []
        self._add_approval(self.party.me, document, signature)
        return [SendChange(Approval(document, signature)), *self._proceed()]

    def handle(self, sender: PeerId, message: ChangeMessage) -> list[ChangeEffect]:
        """Take a message. The link authenticates `sender`. After an invalid one, its others are ignored."""
        if self.done or sender in self._ignored:
            return []
        if not self._take(sender, message):
            self._ignored.add(sender)
            return [ReportFault(sender, Fault.MALFORMED)]
        return self._proceed()

    def expired(self, timer: BallotTimer) -> list[ChangeEffect]:
        """The time of a `StartTimer` is over."""
        return self._proceed() if self._expire(timer) else []

    def retransmit(self, peer: PeerId) -> list[ChangeEffect]:
        """Repeat what `peer` may have missed while its link was down. A member that has decided says only this."""
        if self.decision is not None:
            return [SendChange(self.decision, peer)]
        approvals = [Approval(*approved) for approved in self._approvals[self.party.me].items()]
        stops = [] if self._own_stop is None else [self._own_stop]
        messages: list[ChangeMessage] = [*approvals, *stops, *self._said()]
        return [SendChange(message, peer) for message in messages]

    # Messages: each method returns whether the message is valid, and keeps nothing of an invalid one.

    def _take(self, sender: PeerId, message: ChangeMessage) -> bool:
        match message:
            case Approval(document, signature):
                return self._take_approval(sender, document, signature)
            case Stop():
                return self._take_stop(sender, message)
            case _:
                return self._take_ballot(sender, message)

    def _take_approval(self, sender: PeerId, document: bytes, signature: Signature) -> bool:
        if document_digest(document) not in self._judged:
            if self._new_documents[sender] == NEW_DOCUMENTS_MAX:
                return True
            self._new_documents[sender] += 1
        if document in self._approvals[sender] or not self._acceptable(document):
            return True  # of a peer whose version knows other rules
        if not self.party.verify(sender, approval(self.party.network, document).statement, signature):
            return False
        self._add_approval(sender, document, signature)
        return True

    def _take_stop(self, sender: PeerId, message: Stop) -> bool:
        """Keep a member's first stop, and learn of a carried document from it. One such document is enough."""
        if sender in self._stops:
            return True
        step, signature, carried = message.step, message.signature, message.carried
        if step > self.steps or not self.party.verify(sender, stop(self.party.network, step).statement, signature):
            return False
        if carried != self._carried and not carried.holds(*self._checks):
            return False
        self._stops[sender] = step, signature
        if self._carried is None and self._acceptable(carried.document):
            self._carried = carried
        return True

    # Rules: each acts once when its condition holds.

    def _proceed(self) -> list[ChangeEffect]:
        """Apply all rules. What must be remembered comes first."""
        out: list[ChangeEffect] = []
        if not self.done:
            said: list[ChangeMessage | StartTimer] = [*self._stop(), *self._vote()]
            out = [one if isinstance(one, StartTimer) else SendChange(one) for one in said]
        if self.decision is not None:
            out = [SendChange(self.decision), Decided(self.decision)]
        if self.memory != self._stored:
            self._stored = self.memory
            out.insert(0, Remember(self.memory))
        return out

    def _stop(self) -> list[Stop | StartTimer]:
        me, carried = self.party.me, self._carried
        if carried is None or me in self._stops:
            return []
        promised = self.party.signer.reserved(STOP_KEY)
        later = min(self._present_step() + STOP_MARGIN, self.steps)
        step = later if promised is None else step_of_stop(promised)
        signature = self.party.signer.sign(stop(self.party.network, step))
        if signature is None:
            return []
        self._stops[me] = step, signature
        self._own_stop = Stop(step, signature, carried)
        return [self._own_stop, *self._start_timers()]

    # What the ballots decide.

    def _new_offer(self) -> Offer | None:
        if self._carried is None or not (stops := self._earliest_stops()):
            return None
        return Offer(self.ballot, self._carried, stops)

    def _holds(self, offer: Offer | Renewal) -> bool:
        return offer.holds(*self._checks) and offer.change.step <= self.steps

    def _supports(self, offer: Offer | Renewal) -> bool:
        # A late offer is no fault of its leader, since earlier releases allow `STOP_SPREAD_MAX` in every ballot.
        in_time = not isinstance(offer, Offer) or are_close(offer.steps, self.party.committee, self._spread)
        return in_time and self._acceptable(offer.change.document)

    # Parts of the rules.

    @property
    def _spread(self) -> int:
        """The steps by which the last stop of an offer may follow an honest stop, in the present ballot.

        One of the first f+1 leaders is honest. So liars alone cannot bring about a ballot with the wide spread.
        """
        is_wide = self._skips_steps and self.ballot >= self.party.committee.ready_amplification_quorum
        return STOP_SPREAD_MAX if is_wide else STOP_SPREAD

    def _acceptable(self, document: bytes) -> bool:
        digest = document_digest(document)
        if digest not in self._judged:
            self._judged[digest] = self._judge(document)
        return self._judged[digest]

    def _add_approval(self, member: PeerId, document: bytes, signature: Signature) -> None:
        approved = self._approvals[member]
        approved[document] = signature
        if len(approved) > OPEN_DOCUMENTS_MAX:
            del approved[next(iter(approved))]
        approvals, quorum = self._approvals_of(document), self.party.committee.echo_quorum
        if self._carried is None and len(approvals) >= quorum:
            self._carried = Carried(document, approvals[:quorum])

    def _approvals_of(self, document: bytes) -> Signatures:
        everyone = self._approvals.items()  # in the order of members
        return tuple((member, approved[document]) for member, approved in everyone if document in approved)

    def _earliest_stops(self) -> tuple[tuple[PeerId, int, Signature], ...]:
        """The first n−f stops in a row that are close, or none. Liars cannot move their end past honest stops."""
        committee = self.party.committee
        stops = sorted((step, member, signature) for member, (step, signature) in self._stops.items())
        for begin in range(len(stops) - committee.gather_quorum + 1):
            chosen = stops[begin : begin + committee.gather_quorum]
            if are_close([step for step, _, _ in chosen], committee, self._spread):
                return tuple(sorted((member, step, signature) for step, member, signature in chosen))
        return ()
