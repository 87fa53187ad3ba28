"""Exchanges a model's weights for the common ones during a round, and back. `looks` decides when."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from p2pnode.loop.hooks import outside_transforms
from p2pnode.loop.live_model import LiveModel, Snapshot


class View:
    """It needs the model's copy of the `common` weights, and keeps the site's own on the CPU while it shows those.

    Attributes:
        at_outcome: whether the model has taken no step since the last round.
        shown: the site's own weights, while the model has the common ones instead.
        held: whether the script or the node has chosen the weights, so that nothing is guessed.
        passes_write: whether a pass has changed the common weights, as a constraint in `forward` does.
    """

    def __init__(self, model: LiveModel, warn: Callable[[str], None]) -> None:
        self._model, self._warn, self._line = model, warn, ""
        self.at_outcome = self.held = self.passes_write = False
        self.shown: Snapshot | None = None

    @property
    def common(self) -> bool:
        """Whether the model has the common weights now."""
        return self.at_outcome or self.shown is not None

    def show(self, line: str) -> None:
        """Give the model the common weights, for this line of the script."""
        if self._model.common and not self.common:
            with outside_transforms():
                self.shown, self._line = Snapshot(self._model.exchanged), line
                Snapshot(self._model.exchanged, self._model.common).restore()

    def hide(self, *, trains: bool = True) -> None:
        """Give the model its own weights back. Numbers that the script has set meanwhile, as by pruning, stay."""
        if (own := self.shown) is None:
            return
        self.shown, changed = None, False
        with outside_transforms():
            for parameter, common, kept in zip(own.tensors, self._model.common, own.values, strict=True):
                changed |= not self.passes_write and _keep_writes(parameter.detach().cpu(), common, kept)
            own.restore()
        if changed and trains:
            self._warn(
                f"{self._line} got the common model, and the script then changed its weights. These numbers replace "
                "the site's own. Remedy: change the weights before that line, or give attach show_common=False"
            )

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


def _keep_writes(now: Tensor, common: Tensor, own: Tensor) -> bool:
    """Copy the numbers that are no longer the common ones into `own`. Returns whether there are any."""
    if changed := now.shape == own.shape and not torch.equal(now, common):
        own.copy_(torch.where(now == common, own, now))
    return changed
