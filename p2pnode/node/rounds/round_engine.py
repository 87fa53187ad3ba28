"""What a node's core needs of rounds. Pure."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Protocol

from p2pnode.config.recipe import Recipe
from p2pnode.node.events import Connected, Ends, Finish, NodeEffect, Received, Started, StepEvent
from p2pnode.node.steps.step_protocol import StepProtocol
from p2pnode.protocols.effects import Evidence
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.effects import Kept, RoundEffect, RoundEvent
from p2pnode.protocols.rounds.plan import Plan
from p2pnode.protocols.rounds.sequence import Rounds


@dataclass(frozen=True, slots=True)
class RoundsStart:
    """Where a node's rounds start or resume: the arguments of `Rounds`."""

    plan: Plan
    position: Slot
    kept: Kept


class RoundHandler(Protocol):
    """`Rounds`, or what a Byzantine node puts around them."""

    def take(self, event: RoundEvent, now: float) -> None: ...

    def proceed(self, now: float) -> list[RoundEffect]: ...


class StepsInRounds(StepProtocol):
    """The step protocol of a recipe whose steps are all rounds.

    It has no exchange of its own, so it hands over to the rounds at the start. It spreads proofs, and reports the
    progress of the rounds as steps.
    """

    def __init__(self, rounds: Rounds, recipe: Recipe, convicted: Mapping[PeerId, Equivocation]) -> None:
        super().__init__(rounds.party, recipe, rounds.plan.steps, first_step=rounds.position.step, convicted=convicted)
        self.rounds = rounds

    def follow(self) -> None:
        """Take over the position of the rounds."""
        self.position, self.training = Slot(self.rounds.position.step), self.rounds.training

    @property
    def finished(self) -> bool:
        return self.rounds.finished

    @property
    def present_step(self) -> int:
        return self.rounds.latest_step

    @property
    def missing_peers(self) -> tuple[PeerId, ...]:
        return self.rounds.missing

    @property
    def lag(self) -> int:
        return max(0, self.rounds.vouches.frontier.step - self.position.step)

    def received_from(self, slot: Slot) -> Collection[PeerId]:
        current = self.rounds.round
        return tuple(current.certificates) if current is not None and current.slot.step == slot.step else ()

    def handle(self, event: StepEvent) -> list[NodeEffect]:
        match event:
            case Started():
                return [Finish()]
            case Ends(step, decided):
                self.end = event
                self.rounds.ends(step, decided=decided)
            case Connected(peer):
                return [*self._convictions.retransmit(peer)]
            case Received(_, Evidence()):
                return super().handle(event)
            case Received(sender):
                return self._report_fault(sender, Fault.OUT_OF_TURN)
        return []
