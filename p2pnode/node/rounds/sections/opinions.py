"""The section in which each member states its opinion of every member's pulls."""

from collections.abc import Callable, Sequence

from p2pnode.defence.common_model import CommonModel
from p2pnode.defence.stages.fold import Fold
from p2pnode.defence.stages.judge import Judge
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.sections.section import AgreedRound, Arrays, Section
from p2pnode.node.rounds.sections.update import PlainUpdateSection
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.plan import TRAINING


class OpinionsSection(Section):
    """Carries one byte for each member, from this node's `Judge`. Any bytes are valid, and zeros lower nobody.

    The judge is the node's own state. It outlasts a restart and a change of the members. A node that takes a peer's
    state keeps its judge, which then lacks only the rounds that the node has skipped.
    """

    name = "opinions"

    def __init__(
        self, model: CommonModel, updates: PlainUpdateSection, fold: Fold, names: Sequence[str], me: PeerId
    ) -> None:
        assert names, "the judge keeps its measures by the members' names"
        self.lengths = {TRAINING: len(names)}
        self._model, self._judge = model, Judge(fold, names, me)
        model.judges.append(self._judge)
        model.judges_later = True
        updates.opinions_in = lambda agreed: agreed.parts(self)

    def write(self, slot: Slot, hurry: Callable[[], bool], out: Payload) -> None:
        out[:] = self._judge.opinions()

    def receive(self, agreed: AgreedRound) -> None:
        """Does nothing. The update's section reads the opinions."""

    def settle(self, slot: Slot) -> None:
        self._model.enter_into_judges()

    def own_state(self) -> Arrays:
        self._model.enter_into_judges()  # If the learner has failed to adopt the model, the round has not settled.
        return dict(self._judge.state())

    def restore(self, saved: Arrays, position: Slot, *, same_network: bool) -> None:
        self._judge.restore(saved)
