"""Defines the phases of a member in its rounds, and all transitions between them.

    STARTING → COLLECTING → WAITING → VOTING → FETCHING → APPLYING → COLLECTING → … → SEALING → FINISHED

With secure aggregation, UNMASKING comes between FETCHING and APPLYING. A member stays TIED until it is restarted.

`Rounds` runs the rules of its present phase. A rule may name a cause, and `PHASES` has the phase that follows. A cause
that the table lacks is a bug. Training overlaps the phases of a round, since the others do not wait for a slow member
forever. So it has its own states, in `TRAININGS`.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final


class Phase(Enum):
    """The stage that a member has reached in its present round.

    Each value describes the stage for the member's owner.
    """

    STARTING = "inspecting its state"
    STATELESS = "fetching its first state"
    COLLECTING = "collecting updates"
    WAITING = "waiting for slow members"
    VOTING = "voting on the updates that count"
    FETCHING = "fetching the updates that count"
    UNMASKING = "opening the sum of the masked updates"
    APPLYING = "computing the next state"
    ADOPTING = "adopting the state of its peers"
    SEALING = "signing the final model"
    TIED = "stopping, because the members' states differ"
    FINISHED = "finished"


class Cause(Enum):
    """An event that ends a member's present phase. `PHASES` maps it to the phase that follows."""

    NO_STATE = "the worker has no state of this network"
    ROUND_STATE = "the worker has the state from which a round starts"
    FINAL_STATE = "the worker has the last state"
    QUORUM = "the member has n−f certificates"
    LISTED = "the member waits for no more updates"
    DECIDED = "a quorum has chosen the updates"
    MASKED = "all chosen updates are here, and their masks are still on"
    COMPLETE = "all that the next state needs is here"
    FETCHED = "a state that the member needs is here"
    TIE = "the members' states differ, and none prevails"
    OVER = "the model is certified, or the next network begins"


_REPORTED = {Cause.ROUND_STATE: Phase.COLLECTING, Cause.FINAL_STATE: Phase.SEALING}
_INTERRUPTED = {Cause.FETCHED: Phase.ADOPTING, Cause.OVER: Phase.FINISHED}
_UNCONFIRMED = {Cause.TIE: Phase.TIED, **_INTERRUPTED}

PHASES: Final[Mapping[Phase, Mapping[Cause, Phase]]] = {
    Phase.STARTING: {Cause.NO_STATE: Phase.STATELESS, **_REPORTED},
    Phase.STATELESS: _INTERRUPTED,
    Phase.COLLECTING: {Cause.QUORUM: Phase.WAITING, Cause.DECIDED: Phase.FETCHING, **_UNCONFIRMED},
    Phase.WAITING: {Cause.LISTED: Phase.VOTING, Cause.DECIDED: Phase.FETCHING, **_INTERRUPTED},
    Phase.VOTING: {Cause.DECIDED: Phase.FETCHING, **_INTERRUPTED},
    Phase.FETCHING: {Cause.COMPLETE: Phase.APPLYING, Cause.MASKED: Phase.UNMASKING, **_INTERRUPTED},
    Phase.UNMASKING: {Cause.COMPLETE: Phase.APPLYING, **_INTERRUPTED},
    Phase.APPLYING: _REPORTED,
    Phase.ADOPTING: _REPORTED,
    Phase.SEALING: _UNCONFIRMED,
    Phase.TIED: {},
    Phase.FINISHED: {},
}
"""The transitions of a member in its rounds: the phase that follows each phase, for each cause that can end it."""

BUSY: Final = frozenset(phase for phase, causes in PHASES.items() if Cause.ROUND_STATE in causes)
"""The phases in which the member waits for its worker to inspect, compute or adopt a state."""


class Training(Enum):
    """The status of the local training that computes the member's update: idle, running, or told to end soon."""

    IDLE = auto()
    RUNNING = auto()
    HURRIED = auto()


class Signal(Enum):
    """An event that changes the status of the member's local training. `TRAININGS` has the transitions."""

    BEGIN = auto()
    HURRY = auto()
    END = auto()


TRAININGS: Final[Mapping[Training, Mapping[Signal, Training]]] = {
    Training.IDLE: {Signal.BEGIN: Training.RUNNING, Signal.HURRY: Training.IDLE, Signal.END: Training.IDLE},
    Training.RUNNING: {Signal.HURRY: Training.HURRIED, Signal.END: Training.IDLE},
    Training.HURRIED: {Signal.HURRY: Training.HURRIED, Signal.END: Training.IDLE},
}
