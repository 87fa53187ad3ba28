"""Refuses or reports training that bypasses the network, which shows by the end of the first round."""

import logging
from collections.abc import Sequence

from torch.optim import Optimizer

from p2pnode.errors import with_remedy
from p2pnode.loop import balancing
from p2pnode.loop.checks.check import Check
from p2pnode.loop.weights.live_model import checksum
from p2pnode.training.optimizers.memories import require_no_copies
from p2pnode.training.parameters.tensors import is_dense


class FirstRound(Check):
    _done = False

    def before_round(self, optimizers: Sequence[Optimizer]) -> None:
        if self._done:
            return
        self._done = True
        for optimizer in optimizers:
            require_no_copies(optimizer, self.model.exchanged)
        for warning in balancing.unused():
            self.warn(warning)
        if self.ranks.numbers(own := checksum(filter(is_dense, self.model.exchanged))) != [own]:
            text = f"{self.model.entry.name}: this rank has other weights than rank 0, and only those count"
            remedy = (
                "train through DistributedDataParallel; or start each member as a script of its own, without torchrun"
            )
            logging.getLogger("p2pnode").warning(with_remedy(text, remedy))
