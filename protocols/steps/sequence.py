"""Takes one member through its steps. Events go in and effects come out, and both name vectors only by their digests.

An ordinary step of `trimmed` passes through these methods of `StepProtocol`, which stand in this order below:

    _begin_step       asks the caller to train                                           → ComputeUpdate
    _propose_update   on UpdateReady: starts an averaging agreement with the new model   → SendAll, SendVector
    _take_message     on Received: passes proposals, echoes and certificates to it       → Send, SendAll
    _follow           asks the caller for the trimmed mean, once it has n−f vectors      → Aggregate
    _take_aggregate   on Aggregated: hands it back, for the next sub-round or as the result
    _end_exchange     goes on with the result
    _end_step         asks the caller to adopt it, and begins the next step              → CommitModel

No timer ends a slot. With fewer than n−f vectors, the node waits, and goes on answering its peers.

The node handles the messages of its present slot and the next one, and holds later ones back (`deferred`). It still
answers slower peers for a few past steps. It leaves a step unfinished only if its peers have forgotten that step
(`catching_up`), if it has long waited for members that claim to be beyond it (`skipping`), or if the run is ending.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from p2pnode.protocols.effects import (
    AcceptVector,
    Aggregate,
    Deliver,
    Effect,
    Evidence,
    FetchVector,
    Hello,
    Message,
    ReportFault,
    Send,
    SendAll,
)
from p2pnode.protocols.evidence import EvidencePool
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.steps.agreements import Agreements
from p2pnode.protocols.steps.catching_up import catch_up_step, whole_steps
from p2pnode.protocols.steps.circles import addressed_to_neighbours
from p2pnode.protocols.steps.deferred import DeferredMessages, entries_in
from p2pnode.protocols.steps.effects import (
    Aggregated,
    ApplyGradient,
    CatchUp,
    CommitModel,
    ComputeGradient,
    ComputeUpdate,
    Connected,
    Ends,
    Finish,
    GradientReady,
    ModelReady,
    NodeEffect,
    PruneVectors,
    Received,
    SkipToEnd,
    Stalled,
    Started,
    StepEvent,
    UpdateReady,
    VectorInvalid,
    VectorReceived,
)
from p2pnode.protocols.steps.plan import StepPlan
from p2pnode.protocols.steps.progress import Progress
from p2pnode.protocols.steps.skipping import Skips
from p2pnode.protocols.steps.stale_model import ModelAge, Resynchroniser


class StepProtocol:
    """One member's part in all steps of a network.

    Args:
        party: The member that this instance acts as.
        plan: The network's steps.
        retained: The number of past steps whose messages the node still answers and repeats, at least 1.
        first_step: The step in which the node starts, or resumes after a restart.
        proposed: The digests of the proposals that it saved before a restart, by slot.
        convicted: The proofs of equivocation that it saved before a restart, by the accused member.
        age: The age of its model. With None, it proposes its own vector even if that is stale.

    Attributes:
        training: Whether the node waits for the vector with which it begins its step.
    """

    def __init__(
        self,
        party: Context,
        plan: StepPlan,
        retained: int = 1,
        first_step: int = 0,
        proposed: Mapping[Slot, Digest] | None = None,
        convicted: Mapping[PeerId, Equivocation] | None = None,
        age: ModelAge | None = None,
    ) -> None:
        self.plan = plan
        self._earlier_proposals = whole_steps(plan, first_step, proposed or {})
        self.progress = Progress(party, plan, first_step, min(self._earlier_proposals, default=first_step), retained)
        self.agreements = Agreements(self.progress)
        self.deferred = DeferredMessages(self.progress)
        self.resync = Resynchroniser(self.progress, self.agreements, age)
        self.skips = Skips(self.progress, self.resync)
        self.proofs = EvidencePool(party, convicted)
        self.training = False
        self._between_exchanges = False
        self._reported: set[tuple[PeerId, Fault]] = set()

    def handle(self, event: StepEvent) -> list[NodeEffect]:
        """Processes one event, and returns the effects that the caller must perform, in their order."""
        return self._handle(event) + self.resync.proceed(stalled=False)

    def _handle(self, event: StepEvent) -> list[NodeEffect]:
        match event:
            case Received(sender, message):
                if isinstance(message, Evidence):
                    return [*self.proofs.handle(sender, message)]
                if isinstance(message, Hello):
                    self.progress.note_hello(sender, message.since)
                    return self._catch_up()
                return self._take_message(sender, message) + self._catch_up()
            case VectorReceived(digest):
                return self._follow(self.agreements.vector_received(digest))
            case VectorInvalid(digest):
                return self._follow(self.agreements.vector_invalid(digest))
            case UpdateReady(step, digest):
                return self._propose_update(step, digest)
            case Aggregated(slot, digest) if self.resync.replaces(slot):
                return self._propose_median(slot, digest)
            case Aggregated(slot, digest):
                return self._take_aggregate(slot, digest)
            case ModelReady(slot, digest) | GradientReady(slot, digest):
                return self._continue_with(digest) if slot == self.position and self._between_exchanges else []
            case Started():
                return self._repeat_earlier_proposals() + self._begin_step()
            case Connected(peer):
                return self._greet(peer)
            case Stalled():
                return self.resync.proceed(stalled=True) if self.resync.pending else self._skip()
            case SkipToEnd():
                return self._jump(self.plan.last_pass)
            case Ends():
                return self._change_end(event)

    # The ordinary step.

    def _begin_step(self) -> list[NodeEffect]:
        """Asks the caller to train, or to finish after the last step.

        The node waits instead while a pending change of the members may end this network before the step.
        """
        if self.position.step >= self.progress.end.step:
            return [Finish()] if self.finished else []
        self.training = True
        return self.resync.unless_stale(self.position, ComputeUpdate(self.position.step))

    def _propose_update(self, step: int, digest: Digest) -> list[NodeEffect]:
        """Starts the step's first averaging agreement with the vector that the caller has computed."""
        if step != self.position.step or self.finished:  # The node jumped, or the run ended, while the caller trained.
            return []
        assert self.training
        self.training = False
        return self._follow(self.agreements.of(self.position).start(digest))

    def _take_message(self, sender: PeerId, message: Message) -> list[NodeEffect]:
        """Passes a peer's message to the agreement of its slot, or defers it if that slot is still far ahead."""
        slot = message.slot
        if not self.plan.has(slot):
            return self._report_fault(sender, Fault.OUT_OF_TURN)
        if entries_in(message) > self.party.committee.n:  # This bounds the size of a deferred message.
            return self._report_fault(sender, Fault.MALFORMED)
        self.progress.note_message(sender, message)
        if slot > self.progress.lookahead_slot:
            self.deferred.add(sender, message)
            return []
        return self._pass_to_agreement(sender, message)

    def _pass_to_agreement(self, sender: PeerId, message: Message) -> list[NodeEffect]:
        if message.slot.step < self.progress.oldest_retained_step:
            return []
        return self._follow(self.agreements.of(message.slot).handle(sender, message))

    def _follow(self, effects: Iterable[Effect]) -> list[NodeEffect]:
        """Returns an agreement's effects for the caller. In place of its result, it returns what follows from that."""
        if self.plan.circle is not None:
            effects = addressed_to_neighbours(effects, self.progress)
        out: list[NodeEffect] = []
        for effect in effects:
            match effect:
                case Send() | SendAll():
                    out.append(effect)
                case AcceptVector(header) | FetchVector(header):
                    self.agreements.await_vector(header)
                    out.append(effect)
                case Aggregate(gathered, into):
                    if gathered.slot == self.position:  # Otherwise the node has jumped, and has pruned these vectors.
                        out.append(replace(effect, into=into or self.plan.slot_of_result(gathered.slot)))
                case Deliver(result):
                    assert isinstance(result, bytes)
                    out += self._end_exchange(result)
                case ReportFault(evidence=Equivocation() as proof):
                    out += [effect, *self.proofs.add(proof)]
                case _:
                    out.append(effect)
        return out

    def _take_aggregate(self, slot: Slot, digest: Digest) -> list[NodeEffect]:
        """Hands an aggregate to its agreement, which proposes it in its next sub-round, or else delivers it."""
        if slot != self.position:  # The node jumped while the caller aggregated.
            return []
        agreement = self.agreements.of(slot)
        effects = agreement.aggregated(digest)
        entered = self._enter_next_slot() if slot != agreement.slots[-1] else []
        return entered + self._follow(effects)

    def _end_exchange(self, result: Digest) -> list[NodeEffect]:
        """Goes on with an agreement's result. Unless that is a model, the caller must first compute from it."""
        slot, next_slot = self.position, self.plan.next_exchange(self.position)
        match self.plan.exchanges[slot.exchange].what:
            case "model":
                return self._continue_with(result)
            case "gradient":
                self._between_exchanges = True
                return self.resync.unless_stale(next_slot, ApplyGradient(slot, result, next_slot))
            case "parameters":
                assert next_slot is not None, "an exchange of gradients follows each exchange of parameters"
                self._between_exchanges = True
                return [ComputeGradient(slot, result, next_slot)]

    def _continue_with(self, digest: Digest) -> list[NodeEffect]:
        """Proposes this vector in the step's next exchange, or ends the step with it if there is none."""
        self._between_exchanges = False
        if self.plan.next_exchange(self.position) is None:
            return self._end_step(digest)
        return self._enter_next_slot() + self._follow(self.agreements.of(self.position).start(digest))

    def _end_step(self, model: Digest) -> list[NodeEffect]:
        """Asks the caller to adopt this model, forgets the oldest retained step, and begins the next step."""
        step = self.position.step
        self.skips.in_vain = 0
        self.resync.completed(step)
        entered = self._enter_next_slot()
        return [CommitModel(step, model), *self._follow(self.agreements.retire()), *entered, *self._begin_step()]

    def _enter_next_slot(self) -> list[NodeEffect]:
        left = self.position
        self.progress.advance()
        return [self._prune(left), *self._take_deferred()]

    def _prune(self, before: Slot) -> PruneVectors:
        """Lets the caller drop the peers' vectors before this slot, and the node's own before the retained steps.

        In a total broadcast a slow peer may ask for any member's vector, so all vectors of the retained steps stay.
        """
        oldest_retained = Slot(self.progress.oldest_retained_step)
        return PruneVectors(oldest_retained if self.plan.total else before, oldest_retained)

    def _take_deferred(self) -> list[NodeEffect]:
        due = self.deferred.take_due()
        return [effect for sender, message in due for effect in self._pass_to_agreement(sender, message)]

    def _report_fault(self, sender: PeerId, fault: Fault) -> list[NodeEffect]:
        """Reports a fault only the first time, so that a peer's flood of messages causes no flood of reports."""
        if (sender, fault) in self._reported:
            return []
        self._reported.add((sender, fault))
        return [ReportFault(sender, fault)]

    # Departures from the ordinary step. `catching_up`, `stale_model` and `skipping` decide on them, and explain them.

    def _repeat_earlier_proposals(self) -> list[NodeEffect]:
        """Repeats the proposals of the retained steps before a restart, because slower peers may still need them."""
        out: list[NodeEffect] = []
        for step, exchanges in sorted(self._earlier_proposals.items()):
            if step >= self.progress.oldest_retained_step:
                for exchange, digests in enumerate(exchanges):
                    out += self._follow(self.agreements.of(Slot(step, exchange)).replay(digests))
        return out

    def _greet(self, peer: PeerId) -> list[NodeEffect]:
        """Repeats on a new link what the peer may have missed.

        A convicted peer gets no past steps, because it could reconnect again and again to waste the node's bandwidth.
        """
        since = self.position.step if peer in self.proofs.held else self.progress.oldest_retained_step
        repeated = self.agreements.retransmit(peer, since)
        return [Send(peer, Hello(since)), *self.proofs.retransmit(peer), *self._follow(repeated)]

    def _catch_up(self) -> list[NodeEffect]:
        step = catch_up_step(self.progress)
        return [] if step is None else self._jump(step)

    def _skip(self) -> list[NodeEffect]:
        return self._jump(self.skips.give_up_waiting())

    def _jump(self, step: int) -> list[NodeEffect]:
        """Gives up all steps before this one, and announces that to the peers, which may be waiting for the node there.

        A node that has already reached the step stays where it is.
        """
        step = min(step, self.progress.end.step - 1)
        if step <= self.position.step:
            return []
        self._between_exchanges = False
        self.resync.end()
        self.skips.count_jump(step)
        self.progress.jump(step)
        return [
            CatchUp(step),
            SendAll(Hello(step)),
            *self._follow(self.agreements.retire()),
            self._prune(self.position),
            *self._begin_step(),
            *self._take_deferred(),
        ]

    def _propose_median(self, slot: Slot, digest: Digest) -> list[NodeEffect]:
        """Proposes the median of the peers' vectors, in place of the vector that a stale model would have given."""
        self.resync.end()
        return self._propose_update(slot.step, digest) if self.training else self._continue_with(digest)

    def _change_end(self, end: Ends) -> list[NodeEffect]:
        """Moves the end of the network. A node that waited there goes on, and one beyond a decided end finishes."""
        if self.finished:
            return []
        was_waiting = self.position.step >= self.progress.end.step
        self.progress.end = end
        return self._begin_step() if was_waiting or self.finished else []

    # These properties report where the node is, and which peers it waits for.

    @property
    def party(self) -> Context:
        return self.progress.party

    @property
    def position(self) -> Slot:
        return self.progress.position

    @property
    def finished(self) -> bool:
        return self.progress.finished

    @property
    def missing_peers(self) -> tuple[PeerId, ...]:
        """Returns the members whose vectors the node lacks while it waits for a quorum, or none if it does not wait."""
        if (slot := self.resync.awaited_slot) is not None:
            arrived = self.agreements.received_from(slot)
            return tuple(peer for peer in self.progress.peers(slot.step) if peer not in arrived)
        return self.agreements.missing(self.position)

    @property
    def expected_peers(self) -> list[PeerId]:
        """Returns the peers that may propose in this step: they are not convicted, and do not claim to skip it."""
        step, since = self.position.step, self.progress.retained_since
        return [peer for peer in self.progress.peers(step) if since[peer] <= step and peer not in self.proofs.held]
