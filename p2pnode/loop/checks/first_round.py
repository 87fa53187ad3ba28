"""Reports training that bypasses the network, which shows by the end of the first round."""

import logging
from collections.abc import Sequence

from torch.optim import Optimizer

from p2pnode.loop import balancing
from p2pnode.loop.checks.check import Check
from p2pnode.loop.weights.live_model import checksum
from p2pnode.training import notices
from p2pnode.training.parameters.tensors import is_dense


class FirstRound(Check):
    _done = False

    def before_round(self, optimizers: Sequence[Optimizer]) -> None:
        if self._done:
            return
        self._done = True
        for text in (*(text for each in optimizers for text in notices.of_optimizer(each)), *balancing.unused()):
            self.warn(text)
        if self.ranks.numbers(own := checksum(filter(is_dense, self.model.exchanged))) != [own]:
            logging.getLogger("p2pnode").warning(
                f"{self.model.entry.name}: this rank has other weights than rank 0, and only those count. Remedy: "
                "train through DistributedDataParallel; or start each member as a script of its own, without torchrun"
            )
