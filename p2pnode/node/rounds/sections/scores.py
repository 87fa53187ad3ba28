"""The section in which each member states its score of the common model."""

from collections.abc import Callable

from p2pnode.defence.common_model import CommonModel
from p2pnode.node.rounds.local_training import LocalTraining
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.scores.scoreboard import Scoreboard
from p2pnode.node.rounds.sections.section import AgreedRound, Arrays, Section
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.plan import TRAINING


class ScoresSection(Section):
    """Carries the trailers of a `Scoreboard`. It has no bytes in a network that shares no scores."""

    name = "scores"
    hears_left_out = True

    def __init__(self, board: Scoreboard, training: LocalTraining, model: CommonModel) -> None:
        self.lengths = {TRAINING: 0} | board.trailers
        self._board, self._training, self._model = board, training, model
        self._has_new_best = False

    def begin(self, slot: Slot) -> None:
        self._board.examine(slot, self._model.vector)

    def write(self, slot: Slot, hurry: Callable[[], bool], out: Payload) -> None:
        out.data[:] = self._board.trailer(slot, trained=self._training.steps_taken > 0)

    def receive(self, agreed: AgreedRound) -> None:
        if self.lengths[agreed.slot.exchange]:
            trailers = {member: part.tobytes() for member, part in agreed.parts(self).items()}
            self._has_new_best = self._board.apply(agreed.slot, trailers, self._model.vector)

    def settle(self, slot: Slot) -> None:
        self._board.closed(slot)

    @property
    def stops_training(self) -> bool:
        return self._board.stop_at is not None

    @property
    def needs_checkpoint(self) -> bool:
        return self._has_new_best

    def common_state(self) -> Arrays:
        return self._board.common()

    def own_state(self) -> Arrays:
        return self._board.own_state()

    def restore(self, saved: Arrays, position: Slot, *, same_network: bool) -> None:
        self._board.restore(saved, same_network=same_network)

    def resume(self, position: Slot) -> None:
        self._board.resume(position)
