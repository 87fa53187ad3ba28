"""Swaps a model's own weights for the network's common ones during a round, and swaps them back.

The script asks for this by `common_model()`, or `guesses.validation` decides when it happens.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import RLock

import torch
from torch import Tensor

from p2pnode.extensions.user_code import script_line
from p2pnode.findings import Finding
from p2pnode.loop.hooks import outside_transforms
from p2pnode.loop.site import Backend
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.loop.weights.snapshot import Snapshot

_NOT_KEPT = "with show_common=False, common_model() has the site's own weights of a sharded model"


class WeightSwapper:
    """Temporarily gives a model the common weights, which all members agreed on in the last round, and then its own
    again.

    Rank 0 reads the common weights from the node's vector. Other ranks keep a `Snapshot` of them, and so does a loop
    that trains during the exchange.

    Args:
        model: The weights of this model are swapped.
        backend: It returns the loop's present backend, which supplies the common weights and takes warnings.
        keeps: If this is True, the common weights are kept from the start. Otherwise they are kept only after the
            script has asked for them.

    Attributes:
        at_outcome: This is True if the model has taken no optimizer step since the last round.
        shown: This holds the site's own weights while the model has the common ones instead. Otherwise it is None.
        held: This is True while the script or the node has chosen which weights the model has, so that no guess may
            swap them.
        passes_write: This is True once a forward pass has changed the common weights, as a constraint in `forward`
            does.
        lock: A thread holds it while it decides on a swap or makes one, so that no other begins a pass halfway through.
    """

    def __init__(self, model: LiveModel, backend: Callable[[], Backend], *, keeps: bool) -> None:
        self._model, self._backend, self._keeps, self._line = model, backend, keeps, ""
        self.at_outcome = self.held = self.passes_write = False
        self.shown: Snapshot | None = None
        self._kept: Snapshot | None = None
        self._showing, self.lock = Snapshot([], []), RLock()

    @property
    def common(self) -> bool:
        """Returns True if the model now has the network's common weights, either right after a round or by a swap."""
        return self.at_outcome or self.shown is not None

    @property
    def outcome(self) -> Snapshot | None:
        """Returns the common weights of the last round, or None if this rank does not have them at hand.

        The ranks of a sharded model either all have them, or none has.
        """
        if self._kept is not None or not self._keeps:
            return self._kept
        return None if (vector := self._backend().common()) is None else self._model.as_parameters(vector)

    def note_outcome(self, *, final: bool) -> None:
        """Records that the model has just taken a round's common weights, and copies them if a later swap will need
        that.

        The `final` weights need no copy, since the model keeps them.
        """
        self.at_outcome, self._kept = True, None
        if self._keeps and not final and not self._backend().keeps_common:
            self._copy_outcome(self._backend().common())

    def keep(self) -> None:
        """Starts to keep each round's common weights, because the script has asked for them despite
        `show_common=False`.

        It warns if the present round's common weights are no longer at hand.
        """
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
            self._copy_outcome(vector)

    def _copy_outcome(self, vector: Tensor | None) -> None:
        """Copies the common weights from the node's vector, which needs no download, or without one from the model."""
        model = self._model
        self._kept = model.snapshot(model.exchanged, None if vector is None else model.as_parameters(vector))

    def show(self, line: str) -> None:
        """Saves the site's own weights, and gives the model the common weights until `hide` is called.

        It does nothing if the model has them already, or if they are not at hand. `line` names the place in the script
        that caused the swap, for a later warning. The caller holds `lock`.
        """
        if self.common:
            return
        with outside_transforms():
            if (outcome := self.outcome) is None:
                return
            with self._model.settled():
                self._model.shards.reshard()
                self.shown, self._showing, self._line = self._model.snapshot(self._model.exchanged), outcome, line
                outcome.restore()

    def hide(self, *, trains: bool = True) -> None:
        """Gives the model its own weights back after `show`. It does nothing if no swap is in effect.

        Numbers that the script has set in the meantime, as by pruning, keep their new values. That gives a warning,
        unless `trains` is False because the training has ended.
        """
        with self.lock:
            if (own := self.shown) is None:
                return
            self.shown, common, self._showing = None, self._showing, Snapshot([], [])
            with outside_transforms(), self._model.settled():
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
        """Fixes which weights the model has inside this context, so that no guess swaps them.

        Args:
            line: If this names a place in the script, the model gets the common weights for it. If it is None, the
                model gets the site's own weights.
        """
        with self.lock:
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
    """Copies into the snapshot `own` each number that the script has changed while the model had the `common` weights.

    Returns True if there was any such number.
    """
    changed = False
    for index, rows, now in common.present(range(len(own.tensors))):
        if not torch.equal(now, shown := common.rows(index, rows).to(now.dtype)):
            changed, kept = True, own.rows(index, rows)
            kept.copy_(torch.where(now == shown, kept, now))
    return changed
