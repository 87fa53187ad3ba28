"""Exchanges a model's weights for the common ones during a round, and back. `looks` decides when."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

from p2pnode.extensions.user_code import script_line
from p2pnode.findings import Finding
from p2pnode.loop.hooks import outside_transforms
from p2pnode.loop.site import Backend
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.loop.weights.snapshot import Snapshot

_NOT_KEPT = "with show_common=False, common_model() has the site's own weights of a sharded model"


class WeightSwapper:
    """Reads the common weights from the node's θ. Other ranks, and a loop that overlaps, keep a `Snapshot` of them.

    Args:
        keeps: whether that is taken from the start, and not only after the script has asked for the common model.

    Attributes:
        at_outcome: whether the model has taken no step since the last round.
        shown: the site's own weights, while the model has the common ones instead.
        held: whether the script or the node has chosen the weights, so that nothing is guessed.
        passes_write: whether a pass has changed the common weights, as a constraint in `forward` does.
    """

    def __init__(self, model: LiveModel, backend: Callable[[], Backend], *, keeps: bool) -> None:
        self._model, self._backend, self._keeps, self._line = model, backend, keeps, ""
        self.at_outcome = self.held = self.passes_write = False
        self.shown: Snapshot | None = None
        self._kept: Snapshot | None = None
        self._showing = Snapshot([], [])

    @property
    def common(self) -> bool:
        """Whether the model has the common weights now."""
        return self.at_outcome or self.shown is not None

    @property
    def outcome(self) -> Snapshot | None:
        """The common weights, if this rank has them. The ranks of a sharded model all have them, or none has."""
        if self._kept is not None or not self._keeps:
            return self._kept
        return None if (vector := self._backend().common()) is None else self._model.as_parameters(vector)

    def note_outcome(self, *, final: bool) -> None:
        """The model has taken the outcome of a round. It stays at the `final` one."""
        self.at_outcome, self._kept = True, None
        if self._keeps and not final and not self._backend().keeps_common:
            self._kept = self._model.snapshot(self._model.exchanged)

    def keep(self) -> None:
        """The script asks for the common model, so keep it from now on."""
        model, backend = self._model, self._backend()
        if self._keeps or (model.shards and self.at_outcome):
            return
        if model.shards:
            text = f"{script_line()}: {_NOT_KEPT}"
            backend.warn(Finding("attach.common-model-not-kept", "note", text, remedy="leave that out"))
            return
        self._keeps, vector = True, backend.common()
        if vector is None and not self.at_outcome:
            text = f"{script_line()}: until the next round, common_model() has the site's own weights"
            backend.warn(Finding("attach.common-model-not-yet-kept", "note", text))
        elif not backend.keeps_common:
            self._kept = model.snapshot(model.exchanged, None if vector is None else model.as_parameters(vector))

    def show(self, line: str) -> None:
        """Give the model the common weights, for this line of the script."""
        if self.common:
            return
        with outside_transforms():
            if (outcome := self.outcome) is not None:
                self._model.shards.reshard()
                self.shown, self._showing, self._line = self._model.snapshot(self._model.exchanged), outcome, line
                outcome.restore()

    def hide(self, *, trains: bool = True) -> None:
        """Give the model its own weights back. Numbers that the script has set meanwhile, as by pruning, stay."""
        if (own := self.shown) is None:
            return
        self.shown, common, self._showing = None, self._showing, Snapshot([], [])
        with outside_transforms():
            self._model.shards.reshard()
            changed = not self.passes_write and _keep_writes(common, own)
            own.restore()
        if changed and trains:
            text = (
                f"{self._line} got the common model, and the script then changed its weights. These numbers replace "
                "the site's own"
            )
            remedy = f"change the weights before that line, or give {self._model.entry.name} show_common=False"
            self._backend().warn(Finding("attach.common-model-changed", "note", text, remedy))

    @contextmanager
    def holding(self, line: str | None) -> Iterator[None]:
        """Inside, the model keeps the common weights for this line of the script; for None, the site's own."""
        shown, held = self.shown is not None, self.held
        self.show(line) if line else self.hide()
        self.held = True
        try:
            yield
        finally:
            self.held = held
            if not shown:
                self.hide()


def _keep_writes(common: Snapshot, own: Snapshot) -> bool:
    """Copy the numbers of the model that are no longer the common ones into `own`. Returns whether there are any."""
    changed = False
    for index in range(len(own.tensors)):
        for rows, live, values in common.pieces(index):
            now, shown = live.cpu(), values.to(live.dtype)
            if not torch.equal(now, shown):
                changed, kept = True, own.rows(index, rows)
                kept.copy_(torch.where(now == shown, kept, now))
    return changed


View = WeightSwapper  # its name in earlier releases
