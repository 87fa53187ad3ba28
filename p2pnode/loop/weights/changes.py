"""Finds what a script has done to its model since the last round."""

from torch import Tensor

from p2pnode.loop.weights.live_model import LiveModel, checksum
from p2pnode.loop.weights.snapshot import Snapshot


class ChangeDetector:
    """Compares a model with the checksum of the last `outcome`, and keeps the final one.

    Attributes:
        drifting: the names of the constants that training has changed.
    """

    def __init__(self, model: LiveModel) -> None:
        self._model, self._final, self.outcome = model, Snapshot([], []), 0
        self._constants = {name: checksum([tensor]) for name, tensor in model.constants.items()}
        self.drifting: dict[str, None] = {}

    @property
    def changed(self) -> bool:
        """Whether the exchanged parameters are not the last outcome."""
        return checksum(self._model.exchanged) != self.outcome

    def note_outcome(self, *, final: bool) -> None:
        """The model has taken the outcome of a round. Of the `final` one, copy all that training changes."""
        self.outcome = checksum(self._model.exchanged)
        constants = self._model.constants
        self.drifting |= {name: None for name, each in constants.items() if checksum([each]) != self._constants[name]}
        if final:
            self._final = self._model.snapshot(self._changing())

    def undo(self, *, last: bool = False) -> None:
        """Return to the final model. The `last` call frees its copy."""
        if self._final.values:
            self._model.shards.reshard()
            self._final.restore(self._changing())  # a pass may have replaced a buffer
        self._final = Snapshot([], []) if last else self._final

    def _changing(self) -> list[Tensor]:
        constants = self._model.constants if self.drifting else {}
        return [*self._model.changing, *(constants[name] for name in self.drifting)]


Watch = ChangeDetector  # its name in earlier releases
