"""Detects how a script has changed its model since the last round, and undoes changes after the network's end."""

from torch import Tensor

from p2pnode.loop.weights.live_model import LiveModel, checksum, checksums
from p2pnode.loop.weights.snapshot import Snapshot
from p2pnode.training.parameters.private_tensors import outside_constants
from p2pnode.training.parameters.read_constants import used_in_forward
from p2pnode.training.parameters.weights import plain_name


class ChangeDetector:
    """Detects whether a model's weights still are those that the last round gave it, by comparing checksums.

    It also keeps a copy of the final model, so that optimizer steps after the network's end can be undone.

    Attributes:
        outcome: This is the checksum of the exchanged parameters right after the last round.
        drifting: Its keys name the frozen parameters and buffers that training has changed, although no round exchanges
            them.
    """

    def __init__(self, model: LiveModel) -> None:
        self._model, self._final, self.outcome = model, Snapshot([], []), 0
        self._constants = self._checksums()
        self.drifting: dict[str, None] = {}
        self._read = used_in_forward(model.module)[0] if self._unsaved_names() else set()
        self._unsaved: dict[str, tuple[object, int, bool]] = {}
        self.moving_unsaved()

    @property
    def changed(self) -> bool:
        """Returns True if the exchanged parameters differ from the last round's outcome, judged by a sample of their
        numbers.
        """
        return checksum(self._model.exchanged) != self.outcome

    def note_constants(self) -> None:
        """Adds the constants that have changed to `drifting`. The script may have added or removed some."""
        changed = (name for name, now in self._checksums().items() if now != self._constants.get(name, now))
        self.drifting |= dict.fromkeys(changed)

    def moving_unsaved(self) -> dict[str, Tensor]:
        """Returns the non-persistent buffers that a `forward` reads, and whose values this call and the last one have
        both found changed. A cache is not among them, since it changes once, or changes its shape.
        """
        names, own = self._read and self._read & self._unsaved_names(), set(self._model.own)
        constants = outside_constants(self._model.module, self._model.personal) if names else {}
        buffers = {name: each for name, each in constants.items() if name in names and each not in own}
        moving = {}
        for (name, buffer), now in zip(buffers.items(), checksums([each] for each in buffers.values()), strict=True):
            form, before, had_moved = self._unsaved.get(name, (None, now, False))
            has_moved = form == (buffer.shape, buffer.dtype) and now != before
            self._unsaved[name] = (buffer.shape, buffer.dtype), now, has_moved
            if had_moved and has_moved:
                moving[name] = buffer
        return moving

    def _unsaved_names(self) -> set[str]:
        layers = self._model.module.named_modules()
        names = (f"{path}.{name}" for path, layer in layers for name in layer._non_persistent_buffers_set)
        return {plain_name(name).lstrip(".") for name in names}

    def note_outcome(self, *, final: bool) -> None:
        """Records the checksum of the model, which has just taken a round's outcome.

        If this outcome is the `final` one, it also copies all tensors that training changes, for `undo`.
        """
        self.outcome = checksum(self._model.exchanged)
        if final:
            self._final = self._model.snapshot(self._changing())

    def undo(self, *, last: bool = False) -> None:
        """Restores the network's final weights in the model, if a copy of them was kept. With `last`, it then frees the
        copy.
        """
        if self._final.values:
            with self._model.settled():
                self._model.shards.reshard()
                # The tensors are looked up again, since a pass may have replaced a buffer.
                self._final.restore(self._changing())
        self._final = Snapshot([], []) if last else self._final

    def _checksums(self) -> dict[str, int]:
        """Returns the checksum of each constant by its name."""
        constants = self._model.constants
        return dict(zip(constants, checksums([each] for each in constants.values()), strict=True))

    def _changing(self) -> list[Tensor]:
        """Returns all tensors that training changes, including the supposed constants that it was seen to change."""
        constants = self._model.constants if self.drifting else {}
        return [*self._model.changing, *(constants[name] for name in self.drifting)]
