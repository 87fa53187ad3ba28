"""The events that a node receives, the effects of its protocol, and the actions of its core."""

from dataclasses import dataclass, field
from typing import Any, TypeAlias

from p2pnode.arrays.vectors import Vector, WireVector
from p2pnode.network.codec import Done, Have, Want
from p2pnode.protocols.change import Change, ChangeMessage
from p2pnode.protocols.effects import Aggregate, Effect, Evidence, Hello, Message, ReportFault, Send, SendAll
from p2pnode.protocols.header import Digest, Header, PeerId, Slot
from p2pnode.protocols.reconfiguration import BallotTimer, Decided, Remember, SendChange
from p2pnode.protocols.rounds.effects import RoundAction, RoundEvent, RoundTimer

# Events of the protocol.


@dataclass(frozen=True, slots=True)
class Started:
    """The node is ready. Comes once, first."""


@dataclass(frozen=True, slots=True)
class Connected:
    """A link to this peer is up, for the first time or again."""

    peer: PeerId


@dataclass(frozen=True, slots=True)
class Received:
    """A protocol message came over the link to this peer."""

    sender: PeerId
    message: Message | Hello | Evidence


@dataclass(frozen=True, slots=True)
class VectorReceived:
    """The vector of a digest has arrived, and all its values are finite."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class VectorInvalid:
    """The vector of a digest has arrived, but not all its values are finite."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class UpdateReady:
    """The vector of this step's `ComputeUpdate` is stored under this digest."""

    step: int
    digest: Digest


@dataclass(frozen=True, slots=True)
class Aggregated:
    """The aggregate of this slot is stored under this digest."""

    slot: Slot
    digest: Digest


@dataclass(frozen=True, slots=True)
class ModelReady:
    """The model after this slot's `ApplyGradient` is stored under this digest."""

    slot: Slot
    digest: Digest


@dataclass(frozen=True, slots=True)
class GradientReady:
    """The gradient of this slot's `ComputeGradient` is stored under this digest."""

    slot: Slot
    digest: Digest


@dataclass(frozen=True, slots=True)
class Stalled:
    """The node has waited very long for a quorum of its slot: some members may have skipped it."""


@dataclass(frozen=True, slots=True)
class Ends:
    """The members change the network, and the node takes no part in this step of it or a later one.

    Args:
        decided: whether the next network begins with this step. Else the node waits there for the next `Ends`.
    """

    step: int
    decided: bool


@dataclass(frozen=True, slots=True)
class SkipToEnd:
    """Give up all steps before the last pass: the peers have finished, and will leave soon. Also a timer."""


ComputeEvent: TypeAlias = UpdateReady | Aggregated | ModelReady | GradientReady
"""A computation has a result."""

StepEvent: TypeAlias = (
    Started | Connected | Received | VectorReceived | VectorInvalid | Stalled | SkipToEnd | Ends | ComputeEvent
)
"""Events of the protocol."""


# Events of the core alone.


@dataclass(frozen=True, slots=True)
class Disconnected:
    """The link to this peer is lost.

    Args:
        peer: the other end.
        malformed: whether the peer sent bytes that no correct member sends.
    """

    peer: PeerId
    malformed: bool = False


@dataclass(frozen=True, slots=True)
class TransferMessage:
    """A message about vectors, or about the end, came over the link to this peer."""

    sender: PeerId
    message: Want | Have | Done


@dataclass(frozen=True, slots=True)
class ChangeReceived:
    """A message about a change of the network came over the link to this peer."""

    sender: PeerId
    message: ChangeMessage


@dataclass(frozen=True, slots=True)
class OwnerApproves:
    """The node's owner approves this change, as `p2pnode.config.changes` encodes it."""

    document: bytes


@dataclass(frozen=True, slots=True)
class ChangeDecided:
    """The members have decided this change. The core derives the event for its engine, as it does `Ends`."""

    change: Change


@dataclass(frozen=True, slots=True)
class PeersFinished:
    """An honest peer has finished, so the node should hurry after `seconds`. The core derives it for its engine."""

    seconds: float


@dataclass(frozen=True, slots=True)
class VectorStored:
    """A complete vector is in the store; `finite` is whether all its values are."""

    digest: Digest
    finite: bool = True


@dataclass(frozen=True, slots=True)
class VectorIncomplete:
    """This peer sent the end of a vector whose beginning is missing or corrupt."""

    sender: PeerId
    digest: Digest


@dataclass(frozen=True, slots=True)
class ResultReady:
    """The final model is evaluated and saved, or the user stops the node early."""


@dataclass(frozen=True, slots=True)
class FlushEchoes:
    """Stop holding back the echoes of this slot."""

    slot: Slot


@dataclass(frozen=True, slots=True)
class RequestVector:
    """Ask the first of these holders for the bytes of this header, then the others.

    Args:
        header: names the bytes.
        holders: the peers still to ask.
        attempt: how many were asked before.
    """

    header: Header
    holders: tuple[PeerId, ...]
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class CheckStragglers:
    """Look for peers that are late."""


@dataclass(frozen=True, slots=True)
class PatienceOver:
    """Wait no longer for the slow members of this slot."""

    slot: Slot


@dataclass(frozen=True, slots=True)
class GraceOver:
    """Wait no longer for peers that are not done."""


@dataclass(frozen=True, slots=True)
class PeersGone:
    """Wait no longer for the finished peers that were away at the time `since`."""

    since: float


Timer: TypeAlias = (
    FlushEchoes
    | RequestVector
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
    """The time of a `SetTimer` is over."""

    timer: Timer


Event: TypeAlias = (
    StepEvent
    | Disconnected
    | TransferMessage
    | ChangeReceived
    | OwnerApproves
    | ChangeDecided
    | PeersFinished
    | VectorStored
    | VectorIncomplete
    | ResultReady
    | TimerExpired
    | RoundEvent
)
"""Events of the core."""


# Effects of the protocol, beside those of `p2pnode.protocols.effects`.


@dataclass(frozen=True, slots=True)
class ComputeUpdate:
    """Compute the value of the step's first exchange from the model and the node's own data. Answer: `UpdateReady`."""

    step: int


@dataclass(frozen=True, slots=True)
class ApplyGradient:
    """Take the local step along the direction of this digest. Answer: `ModelReady`.

    Args:
        slot: where the direction was agreed on.
        digest: the direction.
        into: the slot in which the model will be proposed; None if it is the next step's model.
    """

    slot: Slot
    digest: Digest
    into: Slot | None


@dataclass(frozen=True, slots=True)
class ComputeGradient:
    """Compute the gradient at the model of this digest. Answer: `GradientReady`.

    Args:
        slot: where the model was agreed on.
        digest: the model.
        into: the slot in which the gradient will be proposed.
    """

    slot: Slot
    digest: Digest
    into: Slot


@dataclass(frozen=True, slots=True)
class CommitModel:
    """The vector of this digest is the model after this step."""

    step: int
    digest: Digest


@dataclass(frozen=True, slots=True)
class PruneVectors:
    """Peers' vectors of slots before `before`, and the node's own of slots before `own`, are no longer needed."""

    before: Slot
    own: Slot


@dataclass(frozen=True, slots=True)
class CatchUp:
    """The node cannot complete its step, and skips to this one."""

    step: int


@dataclass(frozen=True, slots=True)
class Finish:
    """The last step is complete."""


NodeEffect: TypeAlias = (
    Effect | ComputeUpdate | ApplyGradient | ComputeGradient | CommitModel | PruneVectors | CatchUp | Finish
)
"""Effects that the protocol returns to the core."""


# Actions: everything that the runtime performs.


@dataclass(frozen=True, slots=True)
class PrefetchGradient:
    """Compute the gradient of this step now, at the model that the node just proposed."""

    step: int


Job: TypeAlias = ComputeUpdate | Aggregate | ApplyGradient | ComputeGradient | PrefetchGradient | CommitModel | Finish


@dataclass(frozen=True, slots=True)
class Compute:
    """Do this job after the ones before it, and report its result as an event.

    Args:
        job: what to compute.
        vectors: what to compute it of. The store may drop them meanwhile.
    """

    job: Job
    vectors: tuple[WireVector | Vector, ...] = field(default=(), compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class SendTransfer:
    """Send a message about vectors, or about the end, to one peer; to all where `to` is None."""

    to: PeerId | None
    message: Want | Have | Done


@dataclass(frozen=True, slots=True)
class VectorSend:
    """A vector to send to one peer, starting at byte `offset`."""

    to: PeerId
    slot: Slot
    digest: Digest
    vector: WireVector = field(compare=False, repr=False)
    offset: int = 0


@dataclass(frozen=True, slots=True)
class PauseReading:
    """Stop reading this peer's messages, or go on."""

    peer: PeerId
    paused: bool


@dataclass(frozen=True, slots=True)
class Disconnect:
    """Close the link to this peer; it is banned for so many seconds."""

    peer: PeerId
    seconds: float


@dataclass(frozen=True, slots=True)
class SetTimer:
    """Report `TimerExpired(timer)` after so many seconds."""

    timer: Timer
    seconds: float


@dataclass(frozen=True, slots=True)
class Log:
    """An event for the log.

    Args:
        event: its name in the log.
        fields: its details.
        peer: the member that it is about.
        warning: whether something is wrong.
    """

    event: str
    fields: dict[str, Any]
    peer: PeerId | None = None
    warning: bool = False


@dataclass(frozen=True, slots=True)
class Leave:
    """No peer needs this node any more: end its run."""


@dataclass(frozen=True, slots=True)
class GiveUp:
    """These peers have finished and left, and the node cannot finish without them: fail its run."""

    peers: tuple[PeerId, ...]


Action: TypeAlias = (
    Send
    | SendAll
    | SendTransfer
    | VectorSend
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
"""Everything that the runtime performs. `ReportFault` is to be recorded, with its evidence on disk. The memory of
`Remember`, and the record of `Keep`, must be durable before anything is sent."""
