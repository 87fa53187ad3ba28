"""Turns the arguments `keep_best` and `patience` of `attach` into settings of a network. It does not import torch."""

import math
from collections.abc import Iterator
from dataclasses import dataclass

from p2pnode.config.scoring import default_interval
from p2pnode.findings import Finding

_SCORES_MIN = 3
"""The wait before an early stop spans at least this many scores, if it has as many rounds.

One bad score should not end a run.
"""


@dataclass(frozen=True)
class StoppingOptions:
    """Holds what a script asks for about keeping the best model and stopping early.

    These options set up a new network. In an existing network, the genesis decides.

    Args:
        keep_best: If this is True, the network should end with its best model instead of its last.
        patience: The network should stop after this many optimizer steps without a better score. None means never.
    """

    keep_best: bool = False
    patience: int | None = None

    def settings(self, rounds: int, local_steps: int, score_every: int | None) -> dict[str, int]:
        """Returns the settings by name that make a new network keep its best model and stop early as the script asks.

        The result is empty if the script asks for neither, or if scoring is turned off.

        Args:
            rounds: The new network has this many rounds.
            local_steps: Each round has this many optimizer steps.
            score_every: This is the user's `--score-every`, in rounds. It is None if not given, and 0 turns scoring
                off.
        """
        if score_every == 0 or not (self.keep_best or self.patience):
            return {}
        if self.patience is None:
            return {"keep_best": True}
        waits = math.ceil(self.patience / local_steps)
        every = score_every or min(default_interval(rounds, keep_best=True), max(1, waits // _SCORES_MIN))
        return {"keep_best": True, "score_every": every, "stop_after": math.ceil(waits / every)}

    def unmet(self, *, keeps_best: bool, stops_early: bool) -> Iterator[Finding]:
        """Yields a warning for each of these options that the network does not follow.

        The arguments say whether the network keeps its best model, and whether it stops early.
        """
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
