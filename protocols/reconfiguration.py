"""Implements reconfiguration: the members decide at which step their network ends, and which network follows it.

Training goes on meanwhile. A *document* describes the change. A *stop* is a member's promise to halt before a step.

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

To survive crashes, the caller stores `Memory` when told to, before it sends anything else. The signer must never forget
a vote.

A decision takes five message delays after the last approval. The first ballot costs at most 5(n−1) messages of each
member and n−1 offers. Each further ballot costs 3(n−1) messages of each member and n−1 offers.

The stops are this project's own design. `docs/specification/proofs.md` has the proofs.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from p2pnode.protocols.ballots import Ballots, BallotTimer, StartTimer, Votes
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
from p2pnode.protocols.votes import Signatures

OPEN_DOCUMENTS_MAX = 8
"""The most proposed changes for which one member's approvals are kept at a time. A newer one replaces the oldest."""

NEW_DOCUMENTS_MAX = 128
"""The most proposed changes (documents) that one peer may be the first to show to this member.

The limit bounds the work that a peer can cause: checking a new document takes some milliseconds, or 100 in a network of
1,000. A peer may approve any number of documents that this member already knows.
"""

BALLOT_S = 4.0
"""The timeout of a reconfiguration's first ballot, in seconds. The second waits twice as long, and so on."""


@dataclass(frozen=True, slots=True)
class Memory:
    """The state of a reconfiguration that a member must store on disk for a restart, besides what its signer stores.

    Args:
        carried: The approved document for which the member promised to stop.
        ballot: The last ballot in which the member voted.
        lock: The last change to which the member committed.
        decision: The decided change, which ends the network.
    """

    carried: Carried | None = None
    ballot: int = 0
    lock: Prepared | None = None
    decision: Decision | None = None


@dataclass(frozen=True, slots=True)
class Remember:
    """The effect that asks the caller to store `memory` durably in place of the last one,
    before all further effects.
    """

    memory: Memory


@dataclass(frozen=True, slots=True)
class SendChange:
    """The effect that asks the caller to send a reconfiguration message to `to`, or to all others if `to` is None."""

    message: ChangeMessage
    to: PeerId | None = None


@dataclass(frozen=True, slots=True)
class Decided:
    """The effect that announces the decided change.

    The present network takes no step from `decision.change.step` on.
    """

    decision: Decision


type ChangeEffect = SendChange | Remember | StartTimer | Decided | ReportFault


class Reconfiguration(Ballots[Change, Offer]):
    """One member's part in deciding a change that ends its network. It outputs `Decided(decision)` once.

    Args:
        party: The member that this instance acts as.
        steps: The number of steps after which the network ends in any case.
        present_step: A function that returns the last step in which the member took part, also before a crash.
        acceptable: A function that returns whether a document applies to this network, whatever step S ≤ `steps` it
            takes effect in. It must give the same answer at all honest members.
        memory: The state that the last `Remember` effect asked to store.
        skips_steps: True if an honest member may be in a step although n−f have not taken part in the one before.

    Raises:
        UsageError: The committee has fewer than 3f+1 members.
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
        """The cached result of `acceptable` for each document that was checked, by the document's digest."""
        self._new_documents = Counter[PeerId]()
        """The number of documents that each peer was the first to show to this member."""
        self._approvals: dict[PeerId, dict[bytes, Signature]] = {member: {} for member in party.committee.members}
        self._stops: dict[PeerId, tuple[int, Signature]] = {}
        self._ignored: set[PeerId] = set()

    @property
    def memory(self) -> Memory:
        return Memory(self._carried, self.votes.ballot, self.votes.lock, self.votes.decision)

    @property
    def end(self) -> int:
        """Returns the first step in which this member must take no part.

        That is the step of the decided change. Without a decision, it is the step before which the member has promised
        to stop, or else the end of the run.
        """
        if self.decision is not None:
            return self.decision.change.step
        promised = self.party.signer.reserved(STOP_KEY)
        return self.steps if promised is None else step_of_stop(promised)

    @property
    def waits(self) -> bool:
        """Returns whether this member has promised to stop for a change, and knows no decision yet."""
        return not self.done and self.party.signer.reserved(STOP_KEY) is not None

    @property
    def approvals(self) -> dict[bytes, tuple[PeerId, ...]]:
        """Returns the members that approve each proposed change, by the document that describes the change."""
        documents = dict.fromkeys(document for approved in self._approvals.values() for document in approved)
        return {document: tuple(member for member, _ in self._approvals_of(document)) for document in documents}

    # The caller gives its inputs to these methods.

    def start(self) -> list[ChangeEffect]:
        """Resumes the protocol from the stored state, and returns the effects. Call it once, before any other input."""
        return self._proceed()

    def approve(self, document: bytes) -> list[ChangeEffect]:
        """Signs and sends the owner's approval of the change that `document` describes.

        The approval is not part of `Memory`, so the caller repeats this call after a restart.

        Raises:
            UsageError: The document is too long, or does not apply to this network.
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
        """Processes a peer's reconfiguration message, and returns the effects.

        The link authenticates `sender`. A peer that sends an invalid message is reported, and its further ones are
        ignored.
        """
        if self.done or sender in self._ignored:
            return []
        if not self._take(sender, message):
            self._ignored.add(sender)
            return [ReportFault(sender, Fault.MALFORMED)]
        return self._proceed()

    def expired(self, timer: BallotTimer) -> list[ChangeEffect]:
        """Processes the expiry of a timer that a `StartTimer` effect requested, and returns the effects."""
        return self._proceed() if self._expire(timer) else []

    def retransmit(self, peer: PeerId) -> list[ChangeEffect]:
        """Repeats the messages that `peer` may have missed while its link was down,
        or only the decision if there is one.
        """
        if self.decision is not None:
            return [SendChange(self.decision, peer)]
        approvals = [Approval(*approved) for approved in self._approvals[self.party.me].items()]
        stops = [] if self._own_stop is None else [self._own_stop]
        messages: list[ChangeMessage] = [*approvals, *stops, *self._said()]
        return [SendChange(message, peer) for message in messages]

    # Each of these methods takes a message and returns whether it is valid. It keeps nothing of an invalid one.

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
            return True  # An unacceptable document is no fault, because the peer's release may know other rules.
        if not self.party.verify(sender, approval(self.party.network, document).statement, signature):
            return False
        self._add_approval(sender, document, signature)
        return True

    def _take_stop(self, sender: PeerId, message: Stop) -> bool:
        """Verifies and keeps a peer's first promise to stop. Returns False if the message is invalid.

        The message carries a document that a quorum approved. This member adopts it if it knows no such document yet,
        because one is enough to make it stop too.
        """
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

    # Each of these rules acts once, when its condition holds.

    def _proceed(self) -> list[ChangeEffect]:
        """Applies all rules to the present state, and returns the effects.

        A request to store changed state comes first.
        """
        out: list[ChangeEffect] = []
        if not self.done:
            said: list[ChangeMessage | StartTimer] = [*self._stop(), *self._vote()]
            out = [one if isinstance(one, StartTimer) else SendChange(one) for one in said]
        if self.decision is not None:
            out = [SendChange(self.decision), Decided(self.decision)]
        # The state must be on disk before any vote leaves. Otherwise a crash could make the member forget its lock.
        if self.memory != self._stored:
            self._stored = self.memory
            out.insert(0, Remember(self.memory))
        return out

    def _stop(self) -> list[Stop | StartTimer]:
        """Signs this member's promise to stop, once it knows an approved document, and starts the ballot's timers."""
        me, carried = self.party.me, self._carried
        if carried is None or me in self._stops:
            return []
        promised = self.party.signer.reserved(STOP_KEY)
        later = min(self._present_step() + STOP_MARGIN, self.steps)
        # A promise from before a crash still binds, so the member repeats it.
        step = later if promised is None else step_of_stop(promised)
        signature = self.party.signer.sign(stop(self.party.network, step))
        if signature is None:
            return []
        self._stops[me] = step, signature
        self._own_stop = Stop(step, signature, carried)
        return [self._own_stop, *self._start_timers()]

    # These methods define what the ballots may decide.

    def _new_offer(self) -> Offer | None:
        if self._carried is None or not (stops := self._earliest_stops()):
            return None
        return Offer(self.ballot, self._carried, stops)

    def _holds(self, offer: Offer | Renewal) -> bool:
        return offer.holds(*self._checks) and offer.change.step <= self.steps

    def _supports(self, offer: Offer | Renewal) -> bool:
        in_time = not isinstance(offer, Offer) or are_close(offer.steps, self.party.committee, self._spread)
        return in_time and self._acceptable(offer.change.document)

    # The rules share these helpers.

    @property
    def _spread(self) -> int:
        """Returns the most steps by which the last stop of an offer may follow an honest stop, in the present ballot.

        The wide limit applies only where members skip steps, and only after f+1 ballots. One of the first f+1 leaders
        is honest, so Byzantine members alone cannot bring about such a ballot.
        """
        is_wide = self._skips_steps and self.ballot >= self.party.committee.ready_amplification_quorum
        return STOP_SPREAD_MAX if is_wide else STOP_SPREAD

    def _acceptable(self, document: bytes) -> bool:
        digest = document_digest(document)
        if digest not in self._judged:
            self._judged[digest] = self._judge(document)
        return self._judged[digest]

    def _add_approval(self, member: PeerId, document: bytes, signature: Signature) -> None:
        """Records a member's verified approval, and adopts the first document that an echo quorum approves."""
        approved = self._approvals[member]
        approved[document] = signature
        if len(approved) > OPEN_DOCUMENTS_MAX:
            del approved[next(iter(approved))]
        approvals, quorum = self._approvals_of(document), self.party.committee.echo_quorum
        if self._carried is None and len(approvals) >= quorum:
            self._carried = Carried(document, approvals[:quorum])

    def _approvals_of(self, document: bytes) -> Signatures:
        """Returns the signed approvals of a document, in increasing order of the members."""
        everyone = self._approvals.items()  # The dictionary was created in the order of the members.
        return tuple((member, approved[document]) for member, approved in everyone if document in approved)

    def _earliest_stops(self) -> tuple[tuple[PeerId, int, Signature], ...]:
        """Returns the n−f promises to stop that this member would offer as leader, or an empty tuple if none fit.

        Among the stops sorted by step, it takes the first n−f in a row that are close together (`are_close`). So
        Byzantine members cannot move the step of the change past the honest stops.
        """
        committee = self.party.committee
        stops = sorted((step, member, signature) for member, (step, signature) in self._stops.items())
        for begin in range(len(stops) - committee.gather_quorum + 1):
            chosen = stops[begin : begin + committee.gather_quorum]
            if are_close([step for step, _, _ in chosen], committee, self._spread):
                return tuple(sorted((member, step, signature) for step, member, signature in chosen))
        return ()
