"""Reports that the common model lacks the zeros that the script has set, as by pruning."""

from collections.abc import Sequence

from torch import Tensor
from torch.optim import Optimizer

from p2pnode.findings import Finding
from p2pnode.loop.checks.check import Check
from p2pnode.loop.weights.live_model import samples

_LOST_MIN, _LOST_SHARE = 16, 0.02
"""Of the sampled numbers of one weight."""

NOT_KEPT = Finding(
    "attach.zeros-not-kept",
    "note",
    "the script set many weights to zero, as in pruning, but the common model does not have these zeros",
    remedy="let all sites use one mask at the same round, and create a network of consensus with --codec float32 and "
    "without --overlap; or prune after the training",
)


class LostZeros(Check):
    _common: Sequence[Tensor] = ()
    _own: Sequence[Tensor] = ()

    def before_round(self, optimizers: Sequence[Optimizer]) -> None:
        self._own = self._nonzeros()

    def after_round(self) -> None:
        before, own = self._common, self._own
        self._common, self._own = self._nonzeros(), ()
        for old, made, new in zip(before, own, self._common, strict=False):
            if made.all() or len(old) != len(made):
                continue
            if (old & ~made & new).sum() >= max(_LOST_MIN, _LOST_SHARE * len(made)):
                self.warn(NOT_KEPT)

    def _nonzeros(self) -> list[Tensor]:
        """A cast takes about half the time of a comparison."""
        return [each.bool() for each in samples(self.model.exchanged)]
