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
    """The base of all checks. A check lives as long as the with block, at every rank.

    Its `hooks` end with the block. Its `warn` logs each message only once, however often the check calls it.
    """

    model: LiveModel
    attached: Attached
    changes: ChangeDetector
    ranks: Ranks
    warn: Callable[[Finding], None]
    hooks: ExitStack

    def other_step(self, optimizer: Optimizer) -> None:
        """Another optimizer than the counted one is about to step."""

    def before_round(self, optimizers: Sequence[Optimizer]) -> None:
        """Runs after a round's last local step. The model has the site's own weights, which the node is about to take
        or change.
        """

    def require_whole_model(self) -> None:
        """Raises `ConfigError` if the script has trained a part that the members would not get.

        It runs before each exchange, so no update of such a script leaves the site.
        """

    def after_round(self) -> None:
        """The model has the network's weights: on entering the block, and after each round."""
