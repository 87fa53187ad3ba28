"""What a training loop is attached to: its node, or the probe of a command."""

from collections.abc import Mapping
from enum import IntEnum
from typing import NamedTuple, Protocol

from p2pnode.sitedata.statistics import Scaler


class State(IntEnum):
    """What the loop does next."""

    TRAINS = 0
    FINISHED = 1
    STOPPED = 2
    PROBED = 3
    SCORES = 4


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


class Site(Protocol):
    """Only rank 0 has a site. The loop's thread makes all calls."""

    def start(self) -> Position:
        """Give the model the weights with which the loop begins."""

    def scaler(self) -> Scaler | None:
        """The common statistics, after `start`; None if the network has none."""

    def count_step(self) -> bool:
        """Count an optimizer step. Returns whether `exchange` is due."""

    def exchange(self, *, trains: bool) -> Position:
        """Hand over the round's update, or give the model its outcome, or both.

        If the loop no longer `trains`, wait for the last round.
        """

    def report(self, metrics: Mapping[str, float]) -> None:
        """Take the script's evaluation of the model."""

    def warn(self, text: str) -> None:
        """Tell the owner that something is not as the script set it up."""

    def stop(self) -> None:
        """Release everything, in any state."""
