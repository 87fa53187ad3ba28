"""Implements the `Engine` of the recipe `consensus`, which connects the protocol of rounds to a node's core.

It passes the events of links to the protocol, spreads proofs of equivocation, and reports the protocol's progress for
the status page. It does no I/O, and reads no clock.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from typing import Any, Protocol

from p2pnode.network.codec import Have
from p2pnode.node.delays import DelayEstimator, Straggler
from p2pnode.node.engine import Phase, Waiting
from p2pnode.node.events import (
    Action,
    ChangeDecided,
    Compute,
    Disconnected,
    Event,
    Log,
    SendTransfer,
    SetTimer,
    TimerExpired,
    VectorIncomplete,
)
from p2pnode.node.rounds.missing_parts import arrived, missing, missing_parts
from p2pnode.protocols.change import Change
from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.protocols.effects import Effect, Evidence, ReportFault, Send, SendAll
from p2pnode.protocols.evidence import EvidencePool
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.effects import After, Notice, RoundEffect, RoundEvent, RoundsOver, RoundTimer
from p2pnode.protocols.rounds.handover import Succession
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.protocols.rounds.transfers.downloads import Source
from p2pnode.protocols.steps.effects import Connected, Ends, Finish, Received, Started
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission


class RoundHandler(Protocol):
    """The interface of the object that takes the events of the rounds and returns their effects.

    In an honest node that object is `Rounds` itself. A Byzantine node of the testbed uses a wrapper that tampers with
    it.
    """

    def take(self, event: RoundEvent, now: float) -> None: ...

    def proceed(self, now: float) -> list[RoundEffect]: ...


class RoundEngine:
    """The `Engine` of `consensus`: it passes a node's events to the protocol of rounds, and returns its actions.

    `Engine` documents the methods and properties that have no docstring here.

    Args:
        rounds: the protocol that takes this member through all rounds.
        partials: the updates and states of which only the beginning has arrived. This engine drops those that the node
            no longer needs. It is None if another engine does that.
        proofs: the pool of proofs that members have equivocated. It is None in a Byzantine node, which spreads no
            proofs and convicts no colluder.
        succession: a function that returns what a decided change of the network leads to, or None if the network cannot
            change.
        handler: the object that takes the events of the rounds in a Byzantine node. In an honest one, `rounds` does.
    """

    def __init__(
        self,
        rounds: Rounds,
        partials: PartialTransfers[Any] | None,
        proofs: EvidencePool | None,
        succession: Callable[[Change], Succession] | None = None,
        handler: RoundHandler | None = None,
    ) -> None:
        self.rounds = rounds
        self.handler: RoundHandler = handler or rounds
        self._partials = partials
        self._proofs = proofs
        self._succession = succession
        self._delays = DelayEstimator(rounds.party.me, rounds.party.committee)
        self._timed: Slot | None = None
        """The round in which the engine is measuring the delays of the peers' updates, or None before the first."""
        self._reported: set[PeerId] = set()
        """The peers that were late at the last check of a decided round. The log does not report them again."""
        self._out_of_turn: set[PeerId] = set()

    def arrange(self, events: Sequence[Event]) -> Iterable[Event]:
        return events

    def take(self, event: Event, now: float) -> list[Action]:
        rounds = self.rounds
        match event:
            case _ if isinstance(event, RoundEvent):
                self.handler.take(event, now)
            case TimerExpired(RoundTimer() as timer):
                self.handler.take(timer, now)
            case Started():
                rounds.start()
            case Connected(peer):
                rounds.connected(peer)
                proofs = [] if self._proofs is None else self._proofs.retransmit(peer)
                # The wire format opens every link with `Have`. It is empty here, because in rounds a node receives only
                # the bytes that it requests.
                return [SendTransfer(peer, Have()), *_of_proofs(proofs)]
            case Disconnected(peer):
                rounds.disconnected(peer)
            case VectorIncomplete(sender, digest):
                rounds.downloads.interrupted(sender, digest)
            case Ends(step, decided):
                rounds.ends(step, decided=decided)
            case ChangeDecided(change) if self._succession is not None:
                rounds.handover.next = self._succession(change)
            case Received(sender, Evidence() as evidence):
                return [] if self._proofs is None else _of_proofs(self._proofs.handle(sender, evidence))
            # Any other `Received` holds a message of the asynchronous recipes, which no honest member sends in rounds.
            # The engine reports each such sender once.
            case Received(sender) if sender not in self._out_of_turn:
                self._out_of_turn.add(sender)
                return [ReportFault(sender, Fault.OUT_OF_TURN)]
        return []

    def proceed(self, now: float) -> list[Action]:
        if self._proofs is not None:
            # A member that has provably equivocated is Byzantine, so no round waits for its update.
            self.rounds.attendance.convicted.update(self._proofs.held)
        actions = [action for effect in self.handler.proceed(now) for action in self._translate(effect)]
        if self._partials is not None:
            self._partials.forget(self.rounds.downloads.wants)
        return actions + self._time_peers(now)

    def admit(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        """Returns `TAKE` if the node has requested exactly this vector from this peer, and `DISCARD` otherwise."""
        asked = self.rounds.downloads.admits(Source(peer, slot, digest, nbytes))
        return Admission.TAKE if asked else Admission.DISCARD

    @property
    def change_count(self) -> int:
        # The counter never changes, because `admit` never postpones a vector.
        return 0

    @property
    def position(self) -> Slot:
        rounds = self.rounds
        is_taking_over = rounds.plan.takes_over and rounds.position == rounds.plan.first
        return Slot(rounds.latest_step if is_taking_over else rounds.position.step)

    @property
    def present_step(self) -> int:
        return self.rounds.latest_step

    @property
    def lag(self) -> int:
        return max(0, self.rounds.vouches.frontier.step - self.rounds.position.step)

    @property
    def phase(self) -> Phase:
        if self.rounds.finished:
            return "evaluating"
        if self.rounds.busy:
            return "aggregating"
        return "training" if self.rounds.training else "waiting"

    @property
    def finished(self) -> bool:
        return self.rounds.finished

    @property
    def waiting(self) -> Waiting | None:
        rounds, committee = self.rounds, self.rounds.party.committee
        if self.phase != "waiting" or not (parts := missing_parts(rounds)):
            return None
        proposed = rounds.round is not None and rounds.round.proposed
        received = len(arrived(rounds)) if proposed else committee.n - len(missing(rounds))
        deadline = self._delays.deadline(rounds.position)
        return Waiting(received, committee.gather_quorum, deadline, parts, rounds.loading.deadline)

    def late(self, now: float) -> Sequence[Straggler]:
        """Returns the peers that the status and the log call late, or none once the rounds have finished.

        A peer is late once its oldest missing update is past the deadline, and until an update of that round or a later
        one arrives. The result has no effect on which peers a round waits for.
        """
        if self.rounds.finished:
            return ()
        return [replace(one, slot=Slot(one.slot.step)) for one in self._delays.late(now)]

    def received_from(self, slot: Slot) -> Collection[PeerId]:
        return arrived(self.rounds) if self.rounds.position.step == slot.step else ()

    def has_finisher(self, done: Collection[PeerId]) -> bool:
        if not done:
            return False
        # A peer is also done after an early stop, so it counts only if it has vouched for a final state. Among f+1 such
        # peers, at least one is honest.
        there = self.rounds.vouches.states(self.rounds.plan.final)
        return sum(peer in there for peer in done) >= one_honest_quorum(self.rounds.party.committee.f)

    @property
    def may_leave(self) -> bool:
        return self.rounds.finished

    @property
    def held(self) -> tuple[Slot, Digest] | None:
        return self.rounds.held

    def _translate(self, effect: RoundEffect) -> list[Action]:
        """Returns the actions that carry out one effect of the protocol of rounds. Most effects are actions already."""
        match effect:
            case After(timer, seconds):
                return [SetTimer(timer, seconds)]
            case ReportFault(evidence=proof) if proof is not None and self._proofs is not None:
                return [effect, *_of_proofs(self._proofs.add(proof))]
            case Notice(event, reason, peer):
                return [Log(event, {"reason": reason}, peer, warning=True)]
            case RoundsOver():
                return [Compute(Finish())]
            case _:
                return [effect]

    def _time_peers(self, now: float) -> list[Action]:
        """Measures the delays of the peers' updates in the present round, and returns log entries for late peers.

        A delay counts from the node's own update. It returns entries only once the round is decided, and only for peers
        that were not late at the previous check.
        """
        current = self.rounds.round
        if current is None or not (current.proposed or current.choice is not None):
            return []
        if current.slot != self._timed:
            self._timed = current.slot
            self._delays.enter(current.slot, now)
        self._delays.record_arrivals(current.slot, arrived(self.rounds), now)
        if current.choice is None:
            return []
        late = self.late(now)
        before, self._reported = self._reported, {one.peer for one in late}
        return [one.report for one in late if one.peer not in before]


def _of_proofs(effects: Iterable[Effect]) -> list[Action]:
    """Returns those effects of the pool of proofs that the runtime performs: messages, and reports of faults."""
    return [effect for effect in effects if isinstance(effect, Send | SendAll | ReportFault)]
