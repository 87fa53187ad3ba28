"""Lets a site train on while its round is exchanged. The built-in trainer and the user's loop both use this.

A site hands over its update at weights w, and takes the next round's steps from there. When the round's model θ
arrives, the site sets its progress p = now − w aside, and the model is at θ. The next round goes on from θ + p. Its
update is still a difference from θ, so the peers see nothing new, and each step is in exactly one update.

Returning to the old common model instead would make every update a round late, which the outer momentum amplifies.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pnode.errors import NonFinite
from p2pnode.training.transfers import Transfers


@dataclass(frozen=True, slots=True)
class Overlap:
    """How far a site may run ahead.

    Args:
        steps: the most local steps before the model of the last round is there. They are fewer than those of a round.
        rounds: of the whole run.
    """

    steps: int
    rounds: int

    def follows(self, t: int) -> bool:
        """Whether there are steps to take during the exchange of round t."""
        return self.steps > 0 and t + 1 < self.rounds


class Progress:
    """The one copy of the parameters that overlap needs, on their devices. It holds first w, and then p.

    Methods with `live` parameters run between two steps, each in one pass over them.

    Attributes:
        kept: w, from `mark` until `set_aside`.
        aside: whether the copy holds p.
    """

    def __init__(self) -> None:
        self.kept: list[Tensor] = []
        self.aside = False
        self._round: int | None = None
        self._transfers = Transfers()

    def mark(self, live: Sequence[Tensor], t: int) -> None:
        """Round t ends at these weights, and the next one begins."""
        if [tensor.device for tensor in self.kept] != [tensor.device for tensor in live]:
            with torch.inference_mode(False):
                self.kept = [torch.empty_like(tensor) for tensor in live]
        for kept, tensor in zip(self.kept, live, strict=True):
            kept.copy_(tensor.detach())
        self._transfers.follow(self.kept)
        self._round, self.aside = t + 1, False

    def add_update(self, base: Tensor, into: Tensor, t: int, parts: int | None = None) -> None:
        """Add w − base to a vector, of the first `parts` tensors. Training may go on meanwhile, in another thread.

        Raises:
            NonFinite: if w has NaN or infinity. `into` is unchanged, and the progress from there is dropped.
        """
        try:
            self._transfers.add_difference(self.kept[:parts], base, into, t)
        except NonFinite:
            self.drop()
            raise

    def set_aside(self, live: Sequence[Tensor]) -> None:
        """Keep p, before θ overwrites the weights. A further call does nothing."""
        if self._round is not None and not self.aside:
            for kept, tensor in zip(self.kept, live, strict=True):
                torch.sub(tensor.detach().to(kept.device), kept, out=kept)
            self.aside = True

    def fits(self, t: int) -> bool:
        """Whether p is set aside, and was made for round t."""
        return self.aside and t == self._round

    def put_back(self, live: Sequence[Tensor], t: int) -> bool:
        """Add p to the weights, if it `fits`. Returns whether it does."""
        if fits := self.fits(t):
            for kept, tensor in zip(self.kept, live, strict=True):
                tensor.detach().add_(kept.to(tensor.device))
            torch.clear_autocast_cache()
        self.drop()
        return fits

    def drop(self) -> None:
        """Forget the steps since `mark`."""
        self._round, self.aside = None, False
