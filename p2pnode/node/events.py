"""Defines the events that a node's core (`NodeCore`) receives, and the actions that it returns to the runtime.

It also defines the timers. Further events and jobs are in `p2pnode.protocols.steps.effects`. Events name vectors by
their digests. The vectors themselves are in the node's `VectorStore`.
"""

from dataclasses import dataclass, field
from typing import Any

from p2pnode.arrays.vectors import NO_VECTOR, Vector, WireVector
from p2pnode.network.codec import Available, Notice
from p2pnode.protocols.ballots import BallotTimer
from p2pnode.protocols.change import Change, ChangeMessage
from p2pnode.protocols.effects import Aggregate, ReportFault, Send, SendAll
from p2pnode.protocols.header import Digest, Header, PeerId, Slot
from p2pnode.protocols.reconfiguration import Decided, Remember, SendChange
from p2pnode.protocols.rounds.effects import RoundAction, RoundEvent, RoundTimer
from p2pnode.protocols.steps.effects import (
    ApplyGradient,
    CommitModel,
    ComputeGradient,
    ComputeUpdate,
    Finish,
    SkipToEnd,
    StepEvent,
)

# The node's core and its engines handle these events and timers themselves.


@dataclass(frozen=True, slots=True)
class Disconnected:
    """The event that the link to a peer has closed.

    Args:
        peer: the member at the other end of the link.
        malformed: True if the link closed because the peer sent bytes that no honest member sends.
    """

    peer: PeerId
    malformed: bool = False


@dataclass(frozen=True, slots=True)
class TransferMessage:
    """The event that a peer has offered or requested a vector, listed its vectors, entered a step, or finished."""

    sender: PeerId
    message: Notice


@dataclass(frozen=True, slots=True)
class ChangeReceived:
    """The event that a peer has sent a message of the protocol in which the members vote on a change of the network."""

    sender: PeerId
    message: ChangeMessage


@dataclass(frozen=True, slots=True)
class OwnerApproves:
    """The event that the node's owner has approved a change of the network.

    `document` describes the change, in the encoding of `p2pnode.config.changes`.
    """

    document: bytes


@dataclass(frozen=True, slots=True)
class ChangeDecided:
    """The event that the members have decided on this change of the network.

    It does not come from the runtime. The node's core derives it from the votes, and passes it to the engine.
    """

    change: Change


@dataclass(frozen=True, slots=True)
class PeersFinished:
    """The event that an honest peer has finished the training, while this node has not.

    The node may go on normally for `seconds`, and should then hurry to the end, because its peers will leave. The
    node's core derives this event, and passes it to the engine.
    """

    seconds: float


@dataclass(frozen=True, slots=True)
class VectorStored:
    """The event that a peer's vector has arrived completely, and has been passed to the node's store of vectors.

    `finite` is False if the vector contains NaN or infinity.
    """

    digest: Digest
    finite: bool = True
    vector: WireVector = field(default_factory=NO_VECTOR.view, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class CodesArrived:
    """The event that the codes with this digest have arrived. The node does not know yet which vector they give."""

    sender: PeerId
    digest: Digest
    codes: WireVector = field(default_factory=NO_VECTOR.view, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class Decoded:
    """The result of `Decode`. If the codes were `valid`, the vector is finite, and has the digest of the offer."""

    sender: PeerId
    offer: Available
    valid: bool
    vector: WireVector = field(default_factory=NO_VECTOR.view, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class VectorIncomplete:
    """The event that `sender` has sent the rest of an interrupted vector, whose beginning is lost or corrupt."""

    sender: PeerId
    digest: Digest


@dataclass(frozen=True, slots=True)
class ResultReady:
    """The event that the node's own work is over: its final model is saved, or its user stops it early."""


@dataclass(frozen=True, slots=True)
class FlushEchoes:
    """The timer after which the node sends the echoes of this slot that it has held back to sign them as one batch.

    An echo is the node's confirmation that it has received a peer's vector.
    """

    slot: Slot


@dataclass(frozen=True, slots=True)
class RequestVector:
    """The timer after which the node requests a missing vector from the first peer in `holders`.

    If the vector is still missing, the engine sets another such timer for the remaining holders.

    Args:
        header: the header that identifies the missing vector.
        holders: the peers that may have the vector and have not been asked yet, in the order in which to ask them.
        attempt: the number of holders that the node has asked before.
    """

    header: Header
    holders: tuple[PeerId, ...]
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class GrantCredit:
    """The timer after which the peers may request another whole vector, if the node is still in this step."""

    step: int


@dataclass(frozen=True, slots=True)
class CheckStragglers:
    """The periodic timer at which the node checks which peers' vectors are late."""


@dataclass(frozen=True, slots=True)
class PatienceOver:
    """The timer after which a node with a quorum of this slot's vectors stops waiting for the slower members."""

    slot: Slot


@dataclass(frozen=True, slots=True)
class GraceOver:
    """The timer after which a finished node leaves, even if some of its peers have not finished yet."""


@dataclass(frozen=True, slots=True)
class PeersGone:
    """The timer after which a lagging node checks whether it must give up, because its finished peers have left.

    `since` is the time, in seconds, at which the node had no link to these peers and set the timer.
    """

    since: float


type Timer = (
    FlushEchoes
    | RequestVector
    | GrantCredit
    | CheckStragglers
    | PatienceOver
    | GraceOver
    | SkipToEnd
    | PeersGone
    | BallotTimer
    | RoundTimer
)


@dataclass(frozen=True, slots=True)
class TimerExpired:
    """The event that a timer has expired, which the node had started by the action `SetTimer`."""

    timer: Timer


type Event = (
    StepEvent
    | Disconnected
    | TransferMessage
    | ChangeReceived
    | OwnerApproves
    | ChangeDecided
    | PeersFinished
    | VectorStored
    | CodesArrived
    | Decoded
    | VectorIncomplete
    | ResultReady
    | TimerExpired
    | RoundEvent
)
"""The type of all events that a node's core (`NodeCore`) or its engine handles."""


# The node's core returns these actions, and the runtime performs them.


@dataclass(frozen=True, slots=True)
class PrefetchGradient:
    """The job of computing the gradient of a coming step in advance, while the node waits for its peers.

    The gradient is taken at the model that the node has just proposed.
    """

    step: int


type Job = ComputeUpdate | Aggregate | ApplyGradient | ComputeGradient | PrefetchGradient | CommitModel | Finish


@dataclass(frozen=True, slots=True)
class Compute:
    """The action that runs a job after all earlier jobs. The runtime reports the job's result, if any, as an event.

    Args:
        job: the computation to run.
        vectors: the input vectors of the job. The action carries them, because the store may drop them before the job
            begins.
        exact: whether the node must propose the result without a codec, because its peers will compute the same one.
    """

    job: Job
    vectors: tuple[WireVector | Vector, ...] = field(default=(), compare=False, repr=False)
    exact: bool = field(default=False, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class Decode:
    """The action that applies a peer's codes to their base, beside the node's other jobs."""

    sender: PeerId
    offer: Available
    base: WireVector = field(compare=False, repr=False)
    codes: WireVector = field(compare=False, repr=False)

    def result(self, vector: Vector | None) -> Decoded:
        """Returns the event that reports the decoded vector, which is None if the codes were false."""
        return Decoded(self.sender, self.offer, vector is not None, NO_VECTOR if vector is None else vector)


@dataclass(frozen=True, slots=True)
class SendTransfer:
    """The action that sends a request for a vector, a list of held vectors, or a notice of the node's progress.

    The message goes to the peer `to`, or to all peers if `to` is None.
    """

    to: PeerId | None
    message: Notice


@dataclass(frozen=True, slots=True)
class VectorSend:
    """The action that sends a vector to the peer `to`, starting at byte `offset` of the vector."""

    to: PeerId
    slot: Slot
    digest: Digest
    vector: WireVector = field(compare=False, repr=False)
    offset: int = 0


@dataclass(frozen=True, slots=True)
class OfferVector:
    """The action that sends these offers to a peer, in place of a vector."""

    to: PeerId
    offers: tuple[Available, ...]


@dataclass(frozen=True, slots=True)
class PauseReading:
    """The action that stops reading this peer's messages if `paused` is True, and resumes reading otherwise."""

    peer: PeerId
    paused: bool


@dataclass(frozen=True, slots=True)
class Disconnect:
    """The action that closes the link to a peer which the node has just banned. The ban lasts `seconds`."""

    peer: PeerId
    seconds: float


@dataclass(frozen=True, slots=True)
class SetTimer:
    """The action that starts a timer. After `seconds`, the runtime reports the event `TimerExpired(timer)`."""

    timer: Timer
    seconds: float


@dataclass(frozen=True, slots=True)
class Log:
    """The action that writes one entry to the node's log.

    Args:
        event: the name of the entry in the log, such as `late`.
        fields: the details of the entry, by name.
        peer: the member that the entry is about, or None if it is about no single member.
        warning: True if the entry is a warning, and False if it only informs.
    """

    event: str
    fields: dict[str, Any]
    peer: PeerId | None = None
    warning: bool = False


@dataclass(frozen=True, slots=True)
class Leave:
    """The action that ends the run of a finished node, because no peer needs it or it has waited long enough."""


@dataclass(frozen=True, slots=True)
class GiveUp:
    """The action that ends the node's run with an error, because it cannot finish without these peers.

    The peers have finished and left.
    """

    peers: tuple[PeerId, ...]


type Action = (
    Send
    | SendAll
    | SendTransfer
    | VectorSend
    | OfferVector
    | Decode
    | PauseReading
    | Disconnect
    | SetTimer
    | Compute
    | ReportFault
    | SendChange
    | Remember
    | Decided
    | Log
    | Leave
    | GiveUp
    | RoundAction
)
"""The type of all actions that a node's core (`NodeCore`) returns, and that the runtime performs.

The runtime must record each `ReportFault`, and write its evidence to disk. Before it sends anything, it must make the
memory of each `Remember` and the record of each `Keep` durable. Otherwise a node could forget in a crash a vote that
its peers have seen.
"""
