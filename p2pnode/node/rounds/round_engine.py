"""The `Engine` of `consensus`: it joins the rounds with the node's links, proofs and status. Pure."""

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
    Connected,
    Disconnected,
    Ends,
    Event,
    Finish,
    Log,
    Received,
    SendTransfer,
    SetTimer,
    Started,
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
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission


class RoundHandler(Protocol):
    """`Rounds`, or what a Byzantine node puts around them."""

    def take(self, event: RoundEvent, now: float) -> None: ...

    def proceed(self, now: float) -> list[RoundEffect]: ...


class RoundEngine:
    """One node's rounds.

    Args:
        partials: the updates and states of which only the beginning is here. None if another engine prunes them.
        proofs: of equivocation. None in a Byzantine node, which spreads none and convicts no colluder.
        succession: tells what a decided change leads to; None if the network cannot change.

    Attributes:
        handler: takes the events of the rounds. A Byzantine node replaces it.
    """

    def __init__(
        self,
        rounds: Rounds,
        partials: PartialTransfers[Any] | None,
        proofs: EvidencePool | None,
        succession: Callable[[Change], Succession] | None = None,
    ) -> None:
        self.rounds = rounds
        self.handler: RoundHandler = rounds
        self._partials = partials
        self._proofs = proofs
        self._succession = succession
        self._delays = DelayEstimator(rounds.party.me, rounds.party.committee)
        self._timed: Slot | None = None
        """The round whose delays are being measured."""
        self._reported: set[PeerId] = set()
        """The peers that were late when the last round ended."""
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
                return [SendTransfer(peer, Have()), *_of_proofs(proofs)]  # every link opens with `Have`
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
            case Received(sender) if sender not in self._out_of_turn:  # a message of the asynchronous recipes
                self._out_of_turn.add(sender)
                return [ReportFault(sender, Fault.OUT_OF_TURN)]
        return []

    def proceed(self, now: float) -> list[Action]:
        if self._proofs is not None:
            self.rounds.attendance.convicted.update(self._proofs.held)
        actions = [action for effect in self.handler.proceed(now) for action in self._translate(effect)]
        if self._partials is not None:
            self._partials.forget(self.rounds.downloads.wants)
        return actions + self._time_peers(now)

    def admit(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        """The node takes only what it asked this peer for."""
        asked = self.rounds.downloads.admits(Source(peer, slot, digest, nbytes))
        return Admission.TAKE if asked else Admission.DISCARD

    @property
    def revision(self) -> int:
        return 0  # no vector waits

    @property
    def position(self) -> Slot:
        return Slot(self.rounds.position.step)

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
        """A peer is late from the first round that lacked its update, until a round has one again."""
        if self.rounds.finished:
            return ()
        return [replace(one, slot=Slot(one.slot.step)) for one in self._delays.late(now)]

    def received_from(self, slot: Slot) -> Collection[PeerId]:
        return arrived(self.rounds) if self.rounds.position.step == slot.step else ()

    def has_finisher(self, done: Collection[PeerId]) -> bool:
        if not done:
            return False
        there = self.rounds.vouches.states(self.rounds.plan.final)
        return sum(peer in there for peer in done) >= one_honest_quorum(self.rounds.party.committee.f)

    @property
    def may_leave(self) -> bool:
        return self.rounds.finished

    @property
    def held(self) -> tuple[Slot, Digest] | None:
        return self.rounds.held

    def _translate(self, effect: RoundEffect) -> list[Action]:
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
        """Measure the peers' delays from the node's own update on. Once a round is decided, report the newly late."""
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
    return [effect for effect in effects if isinstance(effect, Send | SendAll | ReportFault)]
