"""A script's wishes for the network's decisions: `keep_best` and `patience` of `attach`. Needs no torch."""

import math
from collections.abc import Iterator
from dataclasses import dataclass

from p2pnode.config.scoring import default_interval
from p2pnode.findings import Finding

_SCORES_MIN = 3
"""Scores within the patience, if it has as many rounds. One bad score should not end a run."""


@dataclass(frozen=True)
class StoppingOptions:
    """They shape a new network. In an existing one, its genesis decides.

    Args:
        patience: optimizer steps without a better score after which the network stops.
    """

    keep_best: bool = False
    patience: int | None = None

    def settings(self, rounds: int, local_steps: int, score_every: int | None) -> dict[str, int]:
        """Those of a new genesis, given its `--score-every`."""
        if score_every == 0 or not (self.keep_best or self.patience):
            return {}
        if self.patience is None:
            return {"keep_best": True}
        waits = math.ceil(self.patience / local_steps)
        every = score_every or min(default_interval(rounds, keep_best=True), max(1, waits // _SCORES_MIN))
        return {"keep_best": True, "score_every": every, "stop_after": math.ceil(waits / every)}

    def unmet(self, *, keeps_best: bool, stops_early: bool) -> Iterator[Finding]:
        """Warnings for a network that does otherwise."""
        if self.keep_best and not keeps_best:
            yield Finding(
                "attach.best-not-kept",
                "note",
                "the script keeps its best model, but the network certifies its last. A best checkpoint is this "
                "site's own choice among the common models",
                remedy="create the network with --keep-best",
            )
        if self.patience and not stops_early:
            yield Finding(
                "attach.no-early-stopping",
                "note",
                "the script stops early, but the network takes all its rounds. A site that stops no longer contributes",
                remedy="create the network with --stop-after",
            )


Wishes = StoppingOptions  # its name in earlier releases
