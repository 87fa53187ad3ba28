"""The inputs and effects of `p2pnode.protocols.rounds.sequence.Rounds`, and what it knows after a restart."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, TypeAlias

from p2pnode.protocols.ballots import BallotTimer, Votes
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.messages import Choice, Members, ModelCertificate, RoundMessage


@dataclass(frozen=True, slots=True)
class MasksSummed:
    """The answer to `SumMasks`. Without pieces, shares and a lack, the round has no sum to open.

    Args:
        pieces: as in `Pieces`.
        lacking: the origins and updates of which the member lacks seeds.
        record: the digest under which the disk has the seeds of those pieces.
        shares: as in `CoinShares`. Without pieces, the job lacked the other shares.
    """

    slot: Slot
    pieces: tuple[Digest, ...] = ()
    lacking: tuple[tuple[PeerId, Digest], ...] = ()
    record: Digest | None = None
    shares: tuple[Digest, ...] = ()


@dataclass(frozen=True, slots=True)
class Kept:
    """What a member's disk has of its rounds.

    Args:
        updates: for each round, the base state of each stored update, by its digest.
        own: the member's last update of each round.
        unsigned: the first step for which its signer has signed nothing.
        summed, pieces: of masked rounds, the pieces that it has computed, and those that it has fetched.
    """

    updates: Mapping[Slot, Mapping[Digest, Digest]] = field(default_factory=dict)
    own: Mapping[Slot, Digest] = field(default_factory=dict)
    votes: Mapping[Slot, Votes[Choice]] = field(default_factory=dict)
    certificate: ModelCertificate | None = None
    unsigned: int = 0
    summed: Mapping[Slot, MasksSummed] = field(default_factory=dict)
    pieces: Mapping[Slot, tuple[Digest, ...]] = field(default_factory=dict)


class Wait(Enum):
    """What a member waits for, besides ballots and downloads."""

    START = "members that have not started"
    LOADING = "members that still load their model"
    LOADING_NOTICE = "the time to name those members"
    GRACE = "slow members"
    PATIENCE = "slow members that have a budget left"
    OWN_UPDATE = "its own update"
    HEAD_START = "its own update, which needs long to reach the others"
    DECISION = "a decision that others have passed"
    QUORUM = "peers, after its removal"
    HANDOVER = "the last holders of the state that goes to the next network"
    UPDATE_BUDGET = "the time to serve another update"
    STATE_BUDGET = "the time to serve another state"


@dataclass(frozen=True, slots=True)
class DownloadTimer:
    """The time at which the holders that were asked may have fallen behind."""

    number: int


# Inputs.


@dataclass(frozen=True, slots=True)
class RoundTimer:
    """The time of an `After` is over."""

    slot: Slot
    what: Wait | BallotTimer | DownloadTimer


@dataclass(frozen=True, slots=True)
class RoundReceived:
    """A message came over the link to this peer."""

    sender: PeerId
    message: RoundMessage


@dataclass(frozen=True, slots=True)
class StateReady:
    """The worker holds the state of this round.

    Args:
        saved: the round from which a restart would begin.
        model: the digest of the model, if the state is the final one.
    """

    slot: Slot
    digest: Digest
    saved: Slot
    model: Digest | None = None


@dataclass(frozen=True, slots=True)
class UpdateKept:
    """An update is stored, and will be durable before anything more is sent. `base` is None if it is invalid."""

    slot: Slot
    digest: Digest
    base: Digest | None
    own: bool = False


@dataclass(frozen=True, slots=True)
class StateArrived:
    """A state that the member asked for is here. `payload` is only handed on."""

    slot: Slot
    digest: Digest
    payload: Any = field(default=None, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class Receiving:
    """So many bytes of an admitted update or state have arrived. Post it about ten times a second while more do."""

    peer: PeerId
    digest: Digest
    filled: int


@dataclass(frozen=True, slots=True)
class PeerMoved:
    """This peer has gone on to the next network. `held` is the round and the state that it took along, if known."""

    peer: PeerId
    held: tuple[Slot, Digest] | None = None


@dataclass(frozen=True, slots=True)
class Removed:
    """This member is not in the next network, whose members will not talk to it."""


@dataclass(frozen=True, slots=True)
class UpdateChecked:
    """The answer to `CheckUpdate`."""

    slot: Slot
    origin: PeerId
    digest: Digest
    sound: bool


@dataclass(frozen=True, slots=True)
class SeedsSealed:
    """The answer to `SealSeeds`."""

    to: PeerId
    slot: Slot
    origin: PeerId
    sealed: bytes


@dataclass(frozen=True, slots=True)
class PieceKept:
    """A piece that the member asked for is stored."""

    slot: Slot
    digest: Digest


MaskEvent: TypeAlias = UpdateChecked | MasksSummed | SeedsSealed | PieceKept

RoundEvent: TypeAlias = (
    RoundTimer | RoundReceived | Receiving | StateReady | UpdateKept | StateArrived | PeerMoved | Removed | MaskEvent
)

# Jobs of the worker, to be done in their order.


@dataclass(frozen=True, slots=True)
class InspectState:
    """Report the present state. Answer: `StateReady`."""


@dataclass(frozen=True, slots=True)
class MakeUpdate:
    """Compute the member's update from the present state, `base`. Answer: `UpdateKept`."""

    slot: Slot
    base: Digest


@dataclass(frozen=True, slots=True)
class ApplyChoice:
    """Compute the next state from these stored updates and `pieces`, and `save` it if told to. Answer: `StateReady`."""

    slot: Slot
    choice: Choice
    save: bool
    pieces: tuple[Digest, ...] = field(default=(), compare=False)


@dataclass(frozen=True, slots=True)
class AdoptState:
    """Replace the state by this one, and save it. Answer: `StateReady`."""

    slot: Slot
    digest: Digest
    payload: Any = field(default=None, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class SendState:
    """Send a copy of the present state, from byte `offset` on."""

    to: PeerId
    slot: Slot
    digest: Digest
    offset: int


RoundJob: TypeAlias = InspectState | MakeUpdate | ApplyChoice | AdoptState | SendState

# Jobs on masked updates, in their order too. They need no state, and must not wait for the worker's training.


@dataclass(frozen=True, slots=True)
class CheckUpdate:
    """Check that a stored update is this origin's, has true seeds for the member, and is within the bound."""

    slot: Slot
    origin: PeerId
    digest: Digest


@dataclass(frozen=True, slots=True)
class SumMasks:
    """Compute the member's pieces of a round's decision. `seeds` has the origin and the bytes of each `Seeds`.

    With shared noise, `shares` are those of the coin that the member cannot compute, once it has them all.
    """

    slot: Slot
    choice: Choice
    seeds: tuple[tuple[PeerId, bytes], ...]
    shares: tuple[Digest, ...] = ()


@dataclass(frozen=True, slots=True)
class SealSeeds:
    """Encrypt for a peer those seeds of a stored update that it may know."""

    to: PeerId
    slot: Slot
    origin: PeerId
    update: Digest


MaskJob: TypeAlias = CheckUpdate | SumMasks | SealSeeds

# Other effects.


@dataclass(frozen=True, slots=True)
class SendRound:
    """Send a message to these members. Within the protocol, None stands for all that are in the message's round."""

    message: RoundMessage
    to: Members | None = None


@dataclass(frozen=True, slots=True)
class SendUpdate:
    """Send a stored update or a piece, from byte `offset` on."""

    to: PeerId
    slot: Slot
    digest: Digest
    offset: int


@dataclass(frozen=True, slots=True)
class After:
    """Report the timer after so many seconds."""

    timer: RoundTimer
    seconds: float


@dataclass(frozen=True, slots=True)
class Hurry:
    """The `MakeUpdate` that is under way should end soon."""


@dataclass(frozen=True, slots=True)
class Keep:
    """Store this in place of the round's last one, durably, before any other effect."""

    slot: Slot
    record: Votes[Choice] | ModelCertificate


@dataclass(frozen=True, slots=True)
class Forget:
    """Sign nothing more for steps before this one, and then delete what is stored of them."""

    step: int


@dataclass(frozen=True, slots=True)
class Notice:
    """A warning for the member's owner, perhaps about a peer."""

    event: str
    reason: str
    peer: PeerId | None = None


@dataclass(frozen=True, slots=True)
class RoundsOver:
    """The final model is certified, or the member can go on to the next network."""


RoundAction: TypeAlias = RoundJob | MaskJob | SendRound | SendUpdate | Hurry | Keep | Forget
"""The effects that a node's core hands on as they are."""

RoundEffect: TypeAlias = RoundAction | After | ReportFault | Notice | RoundsOver
