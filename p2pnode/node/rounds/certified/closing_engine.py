"""The `Engine` of an asynchronous recipe with `certify`: its steps, and then one round for a common model. Pure."""

from collections.abc import Collection, Iterable, Sequence

from p2pnode.node.delays import Straggler
from p2pnode.node.engine import Engine, Phase, Waiting
from p2pnode.node.events import Action, ChangeDecided, Compute, Disconnected, Event, TimerExpired, VectorIncomplete
from p2pnode.node.rounds.round_engine import RoundEngine
from p2pnode.node.steps.step_engine import StepEngine
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.effects import PeerMoved, Removed, RoundEvent
from p2pnode.protocols.steps.effects import Connected, Finish, Started
from p2pnode.storage.vector_store import Admission

_FINISH = Compute(Finish())


class ClosingEngine:
    """Both engines hear of the links from the start. The steps go on answering slower peers during the round."""

    def __init__(self, steps: StepEngine, closing: RoundEngine) -> None:
        self.steps = steps
        self.closing = closing
        self._present: Engine = steps

    def arrange(self, events: Sequence[Event]) -> Iterable[Event]:
        return self.steps.arrange(events)

    def take(self, event: Event, now: float) -> list[Action]:
        if isinstance(event, PeerMoved | Removed):  # the node brings no state along
            return []
        if isinstance(event, RoundEvent):
            return self.closing.take(event, now)
        if isinstance(event, Connected):  # the steps open the link, and repeat the proofs
            self.closing.rounds.connected(event.peer)
        elif isinstance(event, Disconnected | VectorIncomplete | TimerExpired | ChangeDecided):
            self.closing.take(event, now)
        return self._of_steps(self.steps.take(event, now), now)

    def proceed(self, now: float) -> list[Action]:
        return self._of_steps(self.steps.proceed(now), now) + self.closing.proceed(now)

    def admit(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        admission = self.closing.admit(peer, slot, digest, nbytes)
        of_a_step = slot.step < self.closing.rounds.plan.first.step
        return self.steps.admit(peer, slot, digest, nbytes) if of_a_step else admission

    @property
    def change_count(self) -> int:
        return self.steps.change_count

    @property
    def position(self) -> Slot:
        return self.steps.position

    @property
    def present_step(self) -> int:
        return self.steps.present_step

    @property
    def lag(self) -> int:
        return self.steps.lag

    @property
    def phase(self) -> Phase:
        return self._present.phase

    @property
    def finished(self) -> bool:
        return self.steps.finished

    @property
    def waiting(self) -> Waiting | None:
        return self._present.waiting

    def late(self, now: float) -> Sequence[Straggler]:
        return self._present.late(now)

    def received_from(self, slot: Slot) -> Collection[PeerId]:
        return self.steps.received_from(slot)

    def has_finisher(self, done: Collection[PeerId]) -> bool:
        return self.steps.has_finisher(done) or self.closing.has_finisher(done)

    @property
    def may_leave(self) -> bool:
        return True

    @property
    def held(self) -> None:
        return None

    def _of_steps(self, actions: list[Action], now: float) -> list[Action]:
        """Begin the round where the steps finish, unless they end early for another network."""
        reached_round = self.steps.protocol.progress.end.step >= self.closing.rounds.plan.first.step
        if not (self.steps.finished and reached_round and _FINISH in actions):
            return actions
        self._present = self.closing
        return [action for action in actions if action != _FINISH] + self.closing.take(Started(), now)
