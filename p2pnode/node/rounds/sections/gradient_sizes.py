"""The section in which each member states the sizes of its gradients."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from p2pnode.aggregation.gradient_sizes import Statements
from p2pnode.node.rounds.local_training import LocalTraining
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.sections.section import AgreedRound, Arrays, Section
from p2pnode.node.rounds.sections.update import PlainUpdateSection
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.plan import TRAINING

if TYPE_CHECKING:
    from p2pnode.training.gradient_weighting.weighting import Weighting


class GradientSizesSection(Section):
    """Carries the statements of `Weighting`, for this round's rule and for the next round's factors.

    They are no common state: a node that missed them does not weigh its next update.
    """

    name = "gradient_sizes"

    def __init__(self, weighting: Weighting, training: LocalTraining, updates: PlainUpdateSection) -> None:
        assert training.learner.private is None, "the noise does not cover the sizes"
        self.lengths = {TRAINING: weighting.format.nbytes}
        self._weighting, self._training, self._updates = weighting, training, updates
        training.learner.weigh_by(weighting)
        updates.sizes_in = lambda agreed: Statements(weighting.format.parts, agreed.parts(self))

    def write(self, slot: Slot, hurry: Callable[[], bool], out: Payload) -> None:
        self._weighting.state_sizes(out, trained=self._training.steps_taken > 0)

    def receive(self, agreed: AgreedRound) -> None:
        self._weighting.receive(agreed.parts(self), self._updates.priors_of_trained(agreed))

    def own_state(self) -> Arrays:
        return {self.name: state} if len(state := self._weighting.state()) else {}

    def restore(self, saved: Arrays, position: Slot, *, same_network: bool) -> None:
        if (state := saved.pop(self.name, None)) is not None and same_network:
            self._weighting.restore(state)

    def forget(self) -> None:
        self._weighting.forget()
