"""The protocol state machine of one node. Events in, effects out: no clock, no I/O, no vectors.

In a step the node trains, runs an averaging agreement for each exchange of the recipe, and adopts the result.

- **Faster peers.** The node handles messages of its current slot and the next one. Messages of later slots wait, and do
  not block the peer's other messages: two slow nodes may need each other's echoes. The runtime stops reading from a
  peer with too many waiting messages (`congested`), so memory stays bounded and nothing is lost.
- **Slower peers.** The node still answers messages of the last `retained` steps, and repeats its own to each new link.
- **Restarts.** A node resumes in the last step it proposed in, with the same proposals, and repeats those of the steps
  before. So a network resumes even if all members stopped at once, in neighbouring steps.
- **Evidence.** If one honest member has proof of an equivocation, all get it (`p2pnode.protocols.evidence`).
- **Catching up.** A node that was away too long misses messages that no peer retains. It jumps to the step that f+1
  peers have reached, at least one of them honest. There it takes the model from its peers' proposals
  (`p2pnode.node.steps.stale_model`). If a step exchanges one of r slices of the model, that takes r steps. So the node
  takes all of the last r steps, which its peers retain, and ends near them, too.
- **Changes.** If the members change the network, it ends before its last step. Until they decide where, the node may
  have to wait.
- **Power cuts.** A node that lost power signs nothing for some steps. Too few members may be left to complete these.
  After a long wait, the others skip to the step in which they meet it (`p2pnode.node.steps.skipping`).
"""

from collections.abc import Collection, Mapping
from dataclasses import replace

from p2pnode.config.recipe import Recipe
from p2pnode.config.recipe_templates import BROADCASTS
from p2pnode.node.events import (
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
from p2pnode.node.steps.meeting import (
    meeting_step,
    next_step_with_circle,
    next_step_with_quorum,
    reserved_steps_max,
    whole_steps,
)
from p2pnode.node.steps.stale_model import ModelAge, Resync
from p2pnode.protocols.averaging import AveragingAgreement
from p2pnode.protocols.committee import Committee, honest_majority_quorum, one_honest_quorum
from p2pnode.protocols.effects import (
    AcceptVector,
    Aggregate,
    Certificate,
    Deliver,
    Effect,
    Evidence,
    FetchVector,
    Gathered,
    Hello,
    Message,
    ReportFault,
    Send,
    SendAll,
    SendVector,
    WitnessReport,
)
from p2pnode.protocols.evidence import EvidencePool
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import Digest, PeerId, SigningRequest, Slot
from p2pnode.protocols.protocol import Context

DEFERRED_MAX = 1024
"""Waiting messages of one peer at which the runtime stops reading from it. Long messages count as several. Messages
that were already read may exceed the limit."""

_PARTS_OF_ONE = 32
"""Signatures or members per counted message: about 10 KiB."""


class StepProtocol:
    """One member's state over all steps.

    Args:
        party: the member it acts as.
        recipe: the exchanges of a step.
        steps: how many steps the network takes.
        retained: how many past steps are still answered and repeated, at least 1.
        first_step: the first step after a restart.
        said: the node's proposals before a restart, by slot. Of the steps before `first_step`, only complete ones are
            repeated.
        convicted: the proofs held before a restart, by the accused.
        age: of the node's model. None: the node always proposes its own vector, as a Byzantine node does.
    """

    def __init__(
        self,
        party: Context,
        recipe: Recipe,
        steps: int,
        retained: int = 1,
        first_step: int = 0,
        said: Mapping[Slot, Digest] | None = None,
        convicted: Mapping[PeerId, Equivocation] | None = None,
        age: ModelAge | None = None,
    ) -> None:
        assert retained >= 1
        self.party = party
        self.recipe = recipe
        self.steps = steps
        self.end = Ends(steps, decided=True)
        """Where the network ends, or where the node waits for that decision."""
        self.retained = retained
        self._enter(Slot(first_step))
        self.training = False
        self.working = False
        self.skips = 0
        """How often the node skipped steps after a long wait, since it last completed one."""
        self.skipped = 0
        """Steps that the node skipped for any reason; of one jump, no more than a power cut costs."""
        self.believed = 0
        """Steps that it skipped on the word of f members or fewer."""
        self.age = age
        self._resync: Resync | None = None
        self._own_proposals = whole_steps(recipe, first_step, said or {})
        self._first_step = min([first_step, *self._own_proposals])
        self._retained_since = dict.fromkeys(party.committee.members, 0)
        self._latest_retained_since = 0
        self._latest_steps = dict.fromkeys(party.committee.members, -1)
        self._agreements: dict[tuple[int, int], AveragingAgreement] = {}
        self._awaited: dict[Digest, set[tuple[int, int]]] = {}
        self._deferred: dict[PeerId, list[Message]] = {}
        self._reported: set[tuple[PeerId, Fault]] = set()
        self.proofs = EvidencePool(party, convicted)

    def exchanging(self, step: int) -> Committee:
        """The members that exchange vectors with this node in a step, itself included: all, or its circle."""
        return self.recipe.circle_of(self.party.me, self.party.committee, self.party.network, step)

    @property
    def finished(self) -> bool:
        return self.end.decided and self.position.step >= self.end.step

    @property
    def present_step(self) -> int:
        """The last step in which the node took part, also before a restart."""
        return self.position.step

    @property
    def missing_peers(self) -> tuple[PeerId, ...]:
        """Members whose vector the current slot lacks, while it waits for a quorum."""
        if (slot := self.resync_slot) is not None:
            return tuple(peer for peer in self._receivers(slot) if peer not in self.received_from(slot))
        agreement = self._agreements.get((self.position.step, self.position.exchange))
        return agreement.missing if agreement is not None else ()

    @property
    def resync_slot(self) -> Slot | None:
        """The slot whose vectors the node waits for, because its own model is stale."""
        return None if self._resync is None or self._resync.requested or self.finished else self._resync.slot

    @property
    def expected_peers(self) -> list[PeerId]:
        """Peers that may propose in this step: they are not convicted, and do not say that they skip it."""
        step, peers = self.position.step, self._receivers(self.position)
        return [peer for peer in peers if self._retained_since[peer] <= step and peer not in self.proofs.held]

    @property
    def active_peers(self) -> list[PeerId]:
        """Expected peers that are at most one step behind. In circles all count: they spoke to others before."""
        since = -1 if self.recipe.circle else self.position.step - 1
        return [peer for peer in self.expected_peers if self._latest_steps[peer] >= since]

    def latest_step(self, peer: PeerId) -> int:
        """The latest step that a peer says it has reached; −1 before its first message."""
        return self._latest_steps[peer]

    def has_finisher(self, done: Collection[PeerId]) -> bool:
        """Whether more of these peers have reached the last step than may be Byzantine there."""
        there = [peer for peer in done if self._latest_steps[peer] >= self.steps - 1]
        if not there:
            return False
        last = self.exchanging(self.steps - 1)
        return sum(peer in last.members for peer in there) >= one_honest_quorum(last.f)

    @property
    def members_here(self) -> int:
        """How many of the members that exchange vectors in this step have reached it, without this node."""
        step = self.position.step
        return sum(self._latest_steps[member] >= step for member in self.exchanging(step).members)

    @property
    def lag(self) -> int:
        """How many steps at least one honest peer is ahead."""
        return max(0, self._frontier - self.position.step)

    @property
    def _frontier(self) -> int:
        """The latest step that f+1 peers have reached, at least one of them honest."""
        return self._confirmed(self._latest_steps)

    def _confirmed(self, steps: Mapping[PeerId, int]) -> int:
        """The latest step that f+1 members of this step reach in this table: at least one of them is honest."""
        committee = self.exchanging(self.position.step)
        latest_first = sorted((steps[member] for member in committee.members), reverse=True)
        return latest_first[one_honest_quorum(committee.f) - 1]

    @property
    def has_proposed(self) -> bool:
        """Whether the node has proposed its own value in the current slot."""
        agreement = self._agreements.get((self.position.step, self.position.exchange))
        return agreement is not None and agreement.last_proposed_slot == self.position

    def received_from(self, slot: Slot) -> Collection[PeerId]:
        """Members whose vector of a slot has arrived; empty for slots that are no longer retained."""
        agreement = self._agreements.get((slot.step, slot.exchange))
        return agreement.received_from(slot.sub_round) if agreement is not None else ()

    def gathered(self, slot: Slot) -> Gathered:
        """The vectors that have arrived for the current slot, or the next one."""
        return self._agreement(slot).values(slot.sub_round)

    @property
    def oldest_retained_step(self) -> int:
        """The oldest step that is still answered and repeated."""
        return max(self._first_step, self.position.step - self.retained)

    @property
    def memory_use(self) -> tuple[int, int]:
        """The number of agreements kept, and the most messages waiting for one peer."""
        return len(self._agreements), max(map(self._waiting, self._deferred), default=0)

    @property
    def defers(self) -> bool:
        """Whether any message waits for a later slot."""
        return bool(self._deferred)

    def congested(self, peer: PeerId) -> bool:
        """Whether the runtime should stop reading from this peer: too many of its messages wait."""
        return self._waiting(peer) >= DEFERRED_MAX

    def _waiting(self, peer: PeerId) -> int:
        waiting = self._deferred.get(peer, ())
        if self.party.committee.n < _PARTS_OF_ONE:  # no message is long
            return len(waiting)
        return sum(1 + _signature_count(message) // _PARTS_OF_ONE for message in waiting)

    def pending_signatures(self, digest: Digest) -> list[SigningRequest]:
        """What the node will sign if the vector `digest` arrives next, as in `Protocol.pending_signatures`."""
        keys = sorted(self._awaited.get(digest, ()))
        return [
            claim
            for key in keys
            if key in self._agreements
            for claim in self._agreements[key].pending_signatures(digest)
        ]

    def handle(self, event: StepEvent) -> list[NodeEffect]:
        """The effects of an event, in order."""
        effects = self._handle(event)
        return effects if self._resync is None else effects + self._resynchronise(stalled=False)

    def _handle(self, event: StepEvent) -> list[NodeEffect]:
        match event:
            case Received(sender, message):
                if isinstance(message, Evidence):
                    return [*self.proofs.handle(sender, message)]
                if isinstance(message, Hello):
                    return self._greeted(sender, min(message.since, self.steps - 1))
                return self._received(sender, message) + self._catch_up()
            case VectorReceived(digest):
                return self._translate(
                    [e for agreement in self._awaiting(digest) for e in agreement.payload_received(digest)]
                )
            case VectorInvalid(digest):
                return self._translate(
                    [e for agreement in self._awaiting(digest) for e in agreement.payload_invalid(digest)]
                )
            case Stalled():
                return self._skip() if self._resync is None else self._resynchronise(stalled=True)
            case SkipToEnd():
                return self._jump(self.recipe.last_pass(self.steps))
            case Started():
                return [*self._replay_own_proposals(), *self._go_on()]
            case Ends():
                return self._change_end(event)
            case Connected(peer):
                return self._resume(peer)
            case UpdateReady(step, digest):
                if step != self.position.step or self.finished:  # requested before a jump, or before the end was known
                    return []
                assert self.training
                self.training = False
                return self._translate(self._agreement(self.position).start(digest))
            case Aggregated(slot, digest) if self._resync is not None and slot == self._resync.slot:
                self._resync = None
                return self._handle(UpdateReady(slot.step, digest)) if self.training else self._settled(digest)
            case Aggregated(slot, digest):
                return self._aggregated(digest) if slot == self.position else []
            case ModelReady(slot, digest) | GradientReady(slot, digest):
                return self._settled(digest) if slot == self.position and self.working else []

    def _resume(self, peer: PeerId) -> list[NodeEffect]:
        """Repeat what a peer may have missed, on a new link. A convicted one, which may return often, gets less."""
        since = self.position.step if peer in self.proofs.held else self.oldest_retained_step
        shared = [self._agreements[key] for key in sorted(self._agreements) if key[0] >= since]
        repeated = [e for one in shared if peer in one.party.committee.members for e in one.retransmit(peer)]
        return [Send(peer, Hello(since)), *self.proofs.retransmit(peer), *self._translate(repeated)]

    def _received(self, sender: PeerId, message: Message) -> list[NodeEffect]:
        slot = message.slot
        if not self.exists(slot):
            return self._report_fault(sender, Fault.OUT_OF_TURN)
        if _signature_count(message) > self.party.committee.n:  # checked before it waits, to bound memory
            return self._report_fault(sender, Fault.MALFORMED)
        # Members also echo vectors of the step after their own.
        if isinstance(message, WitnessReport) or message.origin == sender:
            self._latest_steps[sender] = max(self._latest_steps[sender], slot.step)
        if slot > self.lookahead_slot:
            self._deferred.setdefault(sender, []).append(message)
            return []
        return self._deliver_message(sender, message)

    def _deliver_message(self, sender: PeerId, message: Message) -> list[NodeEffect]:
        if message.slot.step < self.oldest_retained_step:
            return []
        return self._translate(self._agreement(message.slot).handle(sender, message))

    def _aggregated(self, digest: Digest) -> list[NodeEffect]:
        slot, agreement = self.position, self._agreement(self.position)
        agreed = agreement.aggregated(digest)
        entered = self._advance() if slot.sub_round + 1 < len(agreement.slots) else []
        return entered + self._translate(agreed)

    def _agreed(self, digest: Digest) -> list[NodeEffect]:
        """Continue with an exchange's result: a model, a model to take the gradient at, or a gradient."""
        slot, into = self.position, self._next_exchange(self.position)
        what = self.recipe.exchanges[slot.exchange].what
        if what == "model":
            return self._settled(digest)
        self.working = True
        if what == "gradient":
            return self._compute_proposal(into, ApplyGradient(slot, digest, into))
        assert into is not None, "a gradient is always exchanged"
        return [ComputeGradient(slot, digest, into)]

    def _settled(self, digest: Digest) -> list[NodeEffect]:
        """Propose the model in the next exchange, or commit it after the last one."""
        self.working = False
        step, exchange = self.position.step, self.position.exchange
        entered = self._advance()
        if exchange + 1 < len(self.recipe.exchanges):
            return [*entered, *self._translate(self._agreement(self.position).start(digest))]
        self.skips = 0
        if self.age is not None:
            self.age.completed(step)
        adopted: list[NodeEffect] = [CommitModel(step, digest), *self._retire(), *entered]
        return [*adopted, *self._go_on()]

    def _go_on(self) -> list[NodeEffect]:
        """Begin the step, or end the run. Wait if it is open whether the step is one of this network."""
        if self.position.step < self.end.step:
            return self._train()
        return [Finish()] if self.finished else []

    def _change_end(self, end: Ends) -> list[NodeEffect]:
        if self.finished:
            return []
        waits, self.end = self.position.step >= self.end.step, end
        return self._go_on() if waits or self.finished else []

    def _advance(self) -> list[NodeEffect]:
        """Enter the next slot, prune old vectors, and handle the messages that waited for it."""
        left = self.position
        self._enter(self.lookahead_slot)
        return [self._release(left), *self._replay_deferred()]

    def _enter(self, slot: Slot) -> None:
        self.position = slot
        self.lookahead_slot = self._after(slot)
        """The last slot whose messages are handled now."""

    def _release(self, before: Slot) -> PruneVectors:
        """Prune vectors that no peer needs. In a total broadcast, slow peers may need any member's vector."""
        return PruneVectors(
            Slot(self.oldest_retained_step) if self.recipe.total else before, Slot(self.oldest_retained_step)
        )

    def _replay_deferred(self) -> list[NodeEffect]:
        out: list[NodeEffect] = []
        for peer, waiting in sorted(self._deferred.items()):
            due = [message for message in waiting if message.slot <= self.lookahead_slot]
            later = [message for message in waiting if message.slot > self.lookahead_slot]
            if later:
                self._deferred[peer] = later
            else:
                del self._deferred[peer]
            for message in due:
                out += self._deliver_message(peer, message)
        return out

    def _retire(self) -> list[NodeEffect]:
        """Drop agreements older than the retained steps, with their final effects."""
        self._awaited = {
            digest: keys for digest, keys in self._awaited.items() if max(keys) >= (self.oldest_retained_step, 0)
        }
        old = [key for key in self._agreements if key[0] < self.oldest_retained_step]
        return self._translate([e for key in sorted(old) for e in self._agreements.pop(key).finalize()])

    def _greeted(self, sender: PeerId, since: int) -> list[NodeEffect]:
        self._retained_since[sender] = since
        self._latest_retained_since = max(self._retained_since.values())
        self._latest_steps[sender] = max(self._latest_steps[sender], since)
        return self._catch_up()

    def _catch_up(self) -> list[NodeEffect]:
        """Jump ahead if this step cannot complete, because its messages are gone.

        The node believes that if f+1 peers say so, or if one does and f+1 are too far ahead to retain it.
        """
        step = self.position.step
        if self._latest_retained_since <= step:
            return []
        if all(self._retained_since[member] <= step for member in self.exchanging(step).members):  # of other circles
            return []
        obtainable = self._confirmed(self._retained_since)  # at most f members have forgotten this step
        if self._frontier <= step + self.retained and obtainable <= step:
            return []
        return self._jump(min(self._frontier, max(obtainable, self.recipe.last_pass(self.steps))))

    @property
    def skip_target(self) -> int:
        """The step in which the node goes on after a long wait; its own if it stays.

        Byzantine members may name a step in which they then do nothing. So after a skip in vain, and in circles, the
        node goes to a meeting step. The honest nodes soon meet there, whatever the others name.
        """
        step, members = self.position.step, self.exchanging(self.position.step)
        left = any(self._retained_since[member] > step for member in members.members)
        if left and self.lag > 1:
            later = self._frontier
        elif self.recipe.circle is None:
            later = next_step_with_quorum(members, self.party.me, step, self._latest_steps, self._retained_since)
            if self.skips and self.unconfirmed_steps(later):
                later = meeting_step(later, self.steps)
        elif (later := self._later_circle) == step and left:
            later = meeting_step(step + 1, self.steps)
        return max(step, min(later, self.recipe.last_pass(self.steps), self.end.step - 1))

    def unconfirmed_steps(self, target: int) -> int:
        """How many steps before `target` no honest member is known to have left."""
        return max(0, target - max(self._frontier, self._later_circle))

    @property
    def _later_circle(self) -> int:
        if self.recipe.circle is None:
            return self.position.step
        return next_step_with_circle(self.recipe, self.position.step, self.exchanging, self._latest_steps)

    def _skip(self) -> list[NodeEffect]:
        """Go on elsewhere after a long wait."""
        target = self.skip_target
        claimed = self.unconfirmed_steps(target)
        self.believed += claimed
        if claimed and self.age is not None:
            self.age.accept(target)
        skipped = self._jump(target)
        self.skips += bool(skipped)
        return skipped

    def _jump(self, step: int) -> list[NodeEffect]:
        """Give up all steps before this one. Peers must know, because they may wait for the node there.

        A node that is already there stays. So it takes every step of the last pass that its peers retain.
        """
        step = min(step, self.end.step - 1)
        if step <= self.position.step:
            return []
        self.training = self.working = False
        self._resync = None
        self.skipped += min(step - self.position.step, max(1, reserved_steps_max(self.steps)))
        self._enter(Slot(step))
        self._first_step = step
        return [
            CatchUp(step),
            SendAll(Hello(step)),
            *self._retire(),
            self._release(self.position),
            *self._train(),
            *self._replay_deferred(),
        ]

    def _replay_own_proposals(self) -> list[NodeEffect]:
        """Repeat the proposals made before a restart: slower peers may need them."""
        out: list[NodeEffect] = []
        for step, values in sorted(self._own_proposals.items()):
            if step >= self.oldest_retained_step:
                for exchange, digests in enumerate(values):
                    out += self._translate(self._agreement(Slot(step, exchange)).replay(digests))
        return out

    def _train(self) -> list[NodeEffect]:
        self.training = True
        return self._compute_proposal(self.position, ComputeUpdate(self.position.step))

    def _compute_proposal(self, slot: Slot | None, job: NodeEffect) -> list[NodeEffect]:
        """The job that computes the node's proposal for a slot from its model, unless that is stale."""
        if slot is None or self.age is None or not self.age.is_stale(slot) or not self._receivers(slot):
            return [job]
        self._resync = Resync(slot, job)
        return []

    def _resynchronise(self, *, stalled: bool) -> list[NodeEffect]:
        """Request the median of 2f+1 peers' vectors. After a long wait f+1 suffice, or else the node's own model."""
        resync = self._resync
        if resync is None or self.age is None or self.resync_slot is None:
            return []
        f = self.exchanging(resync.slot.step).f
        if len(self.received_from(resync.slot)) >= (one_honest_quorum(f) if stalled else honest_majority_quorum(f)):
            resync.requested = True
            return [Aggregate(self.gathered(resync.slot), resync.slot)]
        if not stalled:
            return []
        self._resync = None
        self.age.accept(resync.slot.step)
        return [resync.fallback]

    def _translate(self, effects_: list[Effect]) -> list[NodeEffect]:
        """Handle the agreements' results here, and pass all other effects to the runtime."""
        out: list[NodeEffect] = []
        for effect in effects_:
            match effect:
                case SendAll(message) if self.recipe.circle is not None and not isinstance(message, Hello | Evidence):
                    out.append(replace(effect, to=self._receivers(message.slot)))
                case SendVector(header, None) if self.recipe.circle is not None:
                    out += [SendVector(header, peer) for peer in self._receivers(header.slot)]
                case Send() | SendAll():
                    out.append(effect)
                case AcceptVector(header) | FetchVector(header):
                    self._awaited.setdefault(header.digest, set()).add((header.slot.step, header.slot.exchange))
                    out.append(effect)
                case Deliver(value):
                    assert isinstance(value, bytes)
                    out += self._agreed(value)
                case Aggregate(gathered, into):
                    if gathered.slot == self.position:  # else the node jumped past it, and its vectors are pruned
                        out.append(replace(effect, into=into or self._next_value(gathered.slot)))
                case ReportFault(evidence=evidence):
                    out += [effect, *(self.proofs.add(evidence) if evidence is not None else ())]
                case _:
                    out.append(effect)
        return out

    def _receivers(self, slot: Slot) -> tuple[PeerId, ...]:
        return self.exchanging(slot.step).receivers(self.party.me)

    def _agreement(self, slot: Slot) -> AveragingAgreement:
        key = (slot.step, slot.exchange)
        if key not in self._agreements:
            exchange = self.recipe.exchanges[slot.exchange]
            committee = self.exchanging(slot.step)
            self._agreements[key] = AveragingAgreement(
                replace(self.party, committee=committee),
                Slot(*key),
                exchange.sub_rounds(slot.step),
                BROADCASTS[exchange.broadcast],
                exchange.quorum(committee),
            )
        return self._agreements[key]

    def _awaiting(self, digest: Digest) -> list[AveragingAgreement]:
        """The agreements that wait for this vector."""
        keys = self._awaited.pop(digest, set())
        return [self._agreements[key] for key in sorted(keys) if key in self._agreements]

    def exists(self, slot: Slot) -> bool:
        """Whether the recipe has this slot."""
        exchanges = self.recipe.exchanges
        return (
            slot.step < self.steps
            and slot.exchange < len(exchanges)
            and slot.sub_round < exchanges[slot.exchange].sub_rounds(slot.step)
        )

    def _after(self, slot: Slot) -> Slot:
        if slot.sub_round + 1 < self.recipe.exchanges[slot.exchange].sub_rounds(slot.step):
            return Slot(slot.step, slot.exchange, slot.sub_round + 1)
        return self._next_exchange(slot) or Slot(slot.step + 1)

    def _next_exchange(self, slot: Slot) -> Slot | None:
        """The first slot of the step's next exchange."""
        return Slot(slot.step, slot.exchange + 1) if slot.exchange + 1 < len(self.recipe.exchanges) else None

    def _next_value(self, slot: Slot) -> Slot | None:
        """The slot that proposes an exchange's aggregate unchanged, if there is one."""
        return self._next_exchange(slot) if self.recipe.exchanges[slot.exchange].what == "model" else None

    def _report_fault(self, sender: PeerId, fault: Fault) -> list[NodeEffect]:
        if (sender, fault) in self._reported:
            return []
        self._reported.add((sender, fault))
        return [ReportFault(sender, fault)]


def _signature_count(message: Message) -> int:
    match message:
        case Certificate(echoes=parts) | WitnessReport(delivered=parts):
            return len(parts)
        case _:
            return 0
