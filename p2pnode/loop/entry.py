"""What happens to a script's model while it enters the `with` block, at every rank."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from p2pnode.config.home import Home
from p2pnode.loop import unfreezing
from p2pnode.loop.copies import STALE, Copies
from p2pnode.loop.live_model import LiveModel
from p2pnode.loop.ranks import Ranks


@contextmanager
def entering(
    model: LiveModel, home: Home, unfreeze: unfreezing.Unfreeze, ranks: Ranks, warn: Callable[[str], None]
) -> Iterator[None]:
    """Surrounds the node's start. Inside, all parameters that the network exchanges are trainable."""
    frozen = unfreezing.candidates(model.module, unfreeze)
    [planned] = ranks.numbers(ranks.leads and unfreezing.is_planned(model, frozen, unfreeze, home))
    copies, first_run = Copies(model.module, home.start), not home.checkpoint.exists()
    with model.thawed(frozen if planned else []):
        yield
    copies.follow()
    if copies.stale and first_run:
        warn(STALE)
