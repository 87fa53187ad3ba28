"""The moments at which a check may look at a script."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from torch.optim import Optimizer

from p2pnode.findings import Finding
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.steps import Attached
from p2pnode.loop.weights.changes import ChangeDetector
from p2pnode.loop.weights.live_model import LiveModel


@dataclass(eq=False)
class Check:
    """It lives as long as the with block, at every rank. Each has its own `hooks`, which end with the block."""

    model: LiveModel
    attached: Attached
    changes: ChangeDetector
    ranks: Ranks
    warn: Callable[[Finding], None]
    hooks: ExitStack

    def other_step(self, optimizer: Optimizer) -> None:
        """Another optimizer than the counted one is about to step."""

    def before_round(self, optimizers: Sequence[Optimizer]) -> None:
        """The model has the site's own weights, and the node is about to take or change them."""

    def after_round(self) -> None:
        """The model has the network's weights: on entering the block, and after each round."""
