"""Defines the interface between a training loop and its backend, which is either a real node or a command's probe.

A rank is one of the processes that `torchrun` starts for a script. Only rank 0 has a real backend.
"""

from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from typing import TYPE_CHECKING, NamedTuple

from torch import Tensor

from p2pnode.findings import Finding
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.runtime.status import Result
from p2pnode.sitedata.statistics import Scaler

if TYPE_CHECKING:
    from p2pnode.training.gradient_weighting.weighting import Reading

TRAIN_LOSS = "train_loss"
"""A script reports the loss of its batches under this name."""


class State(IntEnum):
    """Says what a process of the training script must do next.

    Attributes:
        TRAINS: The loop takes optimizer steps.
        FINISHED: The network has ended, and the model is its final one.
        STOPPED: The node does not run, because it has not started, has failed or was stopped.
        PROBED: The script has done what the command that runs it wanted, and must exit.
        SCORES: Every rank must call the script's `evaluate` function, and then wait for the next state.
        SHARDS: The other ranks must answer one request of rank 0 for sharded weights, and then wait for the next state.
    """

    TRAINS = 0
    FINISHED = 1
    STOPPED = 2
    PROBED = 3
    SCORES = 4
    SHARDS = 5


class Position(NamedTuple):
    """Tells a training loop how far its network has come, and what the loop must do next.

    All fields are integers, with 0 and 1 for false and true, so that rank 0 can broadcast them to the script's other
    processes.

    Args:
        state: This value of `State` says what the loop does next.
        round: The network has completed this many rounds.
        rounds: The whole run has this many rounds.
        local_steps: The loop takes this many optimizer steps in the present round.
        common: In the state `SCORES`, this is 1 if the model to be scored is the network's common model.
        score_every: The common model is scored once in this many rounds, or never if this is 0.
        score_due: This is 1 if the network wants a score of the present common model, and this site has given none.
        keeps_best: This is 1 if the network's final model will be that of its best round.
        best_round: This round had the best model so far. It is −1 if there is no such round.
        stepped: This is 1 if the weights contain local steps beyond the common model, as they may when training
            overlaps the exchange.
        written: This is 1 if the node has just changed the weights, so that the other ranks must copy them.
        stops_early: This is 1 if the network ends when its scores stop improving.
        weighs: This is 1 if the network needs the sites' gradient sizes.
        final: In the state `SCORES`, this is 1 if the model to be scored is the exported one.
        global_step: This many optimizer steps of the script's plan lie before the next one, missed ones included.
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
    weighs: int = 0
    final: int = 0
    global_step: int = 0


class Backend:
    """Is the counterpart to which a training loop reports its steps, and from which it gets the network's weights.

    `NodeThread` is the backend of a real member, and `Probe` is that of a script which a command only inspects. This
    base class does nothing. It serves the processes of a script other than rank 0, which run no node. The loop's thread
    makes the calls.
    """

    result: Result | None = None
    """The result of the run. It is None until the network has finished."""
    keeps_common = False
    """This is True if the vector that `common` returns stays available and unchanged until the next `exchange`."""
    flaw: str | None = None
    """The run fails with this cause and remedy if the loop has left one here when the network finishes."""
    global_step_read = False
    """This is True once the script has read `network.global_step`, by which it can keep its schedule in step."""

    def start(self, evaluate: Callable[[int, bool, bool], Score | None] | None) -> Position:
        """Starts the backend, gives the model the network's weights, and returns the position at which the loop begins.

        Args:
            evaluate: This function scores the live model. It gets the number of completed rounds, whether the model
                is the common one, and whether it is the final one. It is None if the script has no evaluation.
        """
        return Position(State.STOPPED)

    def scaler(self) -> Scaler | None:
        """Returns the feature statistics that all members share, or None if the network has none. Call `start`
        first.
        """

    def common(self) -> Tensor | None:
        """Returns the model that all members agreed on in the last round as a flat vector, or None if it is not at
        hand.
        """

    def count_step(self) -> bool:
        """Counts one optimizer step, and returns True if the loop must now call `exchange`."""
        return False

    @property
    def ends_round(self) -> bool:
        """Returns True if the step that was counted last completes the update of a round."""
        return False

    @property
    def global_step(self) -> int:
        """Returns the `Position.global_step` after the step that was counted last."""
        return 0

    def take_rates(self, rates: Sequence[tuple[float, float]]) -> None:
        """Takes each group's learning rate in the last step of a round, with its initial one, before `exchange`."""

    def take_reading(self, reading: Reading) -> None:
        """Takes the gradient sizes and the written tensors of the round that has just ended, before `exchange`.

        The model must just have passed `LiveModel.require_same_parameters`, which the backend then does not repeat.
        """

    def exchange(self, *, trains: bool) -> Position:
        """Gives the node the round's update, or writes the round's outcome into the model, or does both.

        It blocks until the loop may go on, and returns the loop's new position.

        Args:
            trains: False means that the loop has ended. The call then waits for all remaining rounds, and the model
                takes the final weights.
        """
        return Position(State.STOPPED)

    def hand_in(self, step: int, score: Score) -> None:
        """Takes the score that the script has measured of the common model after `step` rounds, for the other
        members.
        """

    def report(self, metrics: Mapping[str, float]) -> None:
        """Takes metrics that the script has measured of its model, for the node's status or result. No peer gets
        them.
        """

    def warn(self, warning: Finding) -> None:
        """Warns the site's owner that the run is not as the script set it up. Each message is logged only once."""

    def note(self, text: str) -> None:
        """Tells the site's owner, as information and not as a warning, what `attach` has guessed about the script."""

    def script_ended(self, error: BaseException) -> None:
        """Records the exception that ends the script's training, if that is a failure."""

    def stop(self) -> None:
        """Stops the backend and releases all that it holds. It may be called in any state, and more than once."""
