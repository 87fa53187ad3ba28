"""What a training loop is attached to: its node, or the probe of a command."""

from collections.abc import Callable, Mapping
from enum import IntEnum
from typing import NamedTuple

from torch import Tensor

from p2pnode.findings import Finding
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.runtime.status import Result
from p2pnode.sitedata.statistics import Scaler


class State(IntEnum):
    """What the loop does next."""

    TRAINS = 0
    FINISHED = 1
    STOPPED = 2
    PROBED = 3
    SCORES = 4
    SHARDS = 5


class Position(NamedTuple):
    """Where a site is. All are integers, so that its ranks can share them.

    Args:
        common: in the state `SCORES`, whether the model is the network's.
        stepped: whether the model has local steps. With overlap, the loop also goes on from such weights.
        written: whether the node has just changed the model.
        best_round: −1 if there is none.
    """

    state: int
    round: int = 0
    rounds: int = 0
    local_steps: int = 0
    common: int = 0
    score_every: int = 0
    score_due: int = 0
    keeps_best: int = 0
    best_round: int = -1
    stepped: int = 0
    written: int = 1
    stops_early: int = 0


class Backend:
    """The loop's thread makes all calls. This base does nothing: it is the site of other ranks than 0."""

    result: Result | None = None
    keeps_common = False
    """Whether `common` stays at hand and unchanged until the next `exchange`."""

    def start(self, evaluate: Callable[[int, bool], Score | None] | None) -> Position:
        """Give the model its first weights. The function scores it, given its round and whether it is common."""
        return Position(State.STOPPED)

    def scaler(self) -> Scaler | None:
        """The common statistics, after `start`; None if the network has none."""

    def common(self) -> Tensor | None:
        """The common model as a vector, if the node has it at hand during a round."""

    def count_step(self) -> bool:
        """Count an optimizer step. Returns whether `exchange` is due."""
        return False

    def exchange(self, *, trains: bool) -> Position:
        """Hand over the round's update, or take its outcome, or both. Unless the loop `trains` on, take the last."""
        return Position(State.STOPPED)

    def hand_in(self, step: int, score: Score) -> None:
        """Take the script's score of the common model after so many rounds."""

    def report(self, metrics: Mapping[str, float]) -> None:
        """Take the script's evaluation of the model."""

    def warn(self, warning: Finding) -> None:
        """Tell the owner once that something is not as the script set it up."""

    def note(self, text: str) -> None:
        """Tell the owner what a guess did."""

    def stop(self) -> None:
        """Release everything, in any state."""


Site = Backend  # its name in earlier releases
