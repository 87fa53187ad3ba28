"""Defines the inputs and effects of `p2pnode.protocols.rounds.sequence.Rounds`, and what it reads after a restart.

The *worker* is the caller's part that holds the state, trains, and computes the next state. The *state* is what all
members hold alike, mainly the common model. An update's *base* is the state from which it was computed.
`p2pnode.protocols.rounds.unmasking` explains seeds, pieces and the coin.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from p2pnode.protocols.ballots import BallotTimer, Votes
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.messages import Choice, Members, ModelCertificate, RoundMessage


@dataclass(frozen=True, slots=True)
class MasksSummed:
    """The input that reports the result of a `SumMasks` job, which sums the masks of a round's decided updates.

    If `pieces`, `shares` and `lacking` are all empty, the round has no sum to open.

    Args:
        slot: The round.
        pieces: The digests of the sums of masks that the member computed, one for each set of t members without it.
        lacking: The origin and digest of each update for which the member lacks the seeds of masks.
        record: The digest under which the disk has the seeds of those pieces.
        shares: The member's shares of the coin of shared noise. If they come without pieces, the job lacked the other
            members' shares.
    """

    slot: Slot
    pieces: tuple[Digest, ...] = ()
    lacking: tuple[tuple[PeerId, Digest], ...] = ()
    record: Digest | None = None
    shares: tuple[Digest, ...] = ()


@dataclass(frozen=True, slots=True)
class Kept:
    """The records of recent rounds that a member finds on its disk when it starts.

    Args:
        updates: The digest of each stored update's base state, by round and by the update's digest.
        own: The digest of the member's own last update in each round.
        votes: The member's voting state in each round.
        certificate: The certificate of the final model, if the member has stored one.
        unsigned: The first step from which on the member's signer has signed nothing.
        summed: The sums of masks that the member has computed in each masked round.
        pieces: The digests of the sums of masks that the member has fetched in each masked round.
    """

    updates: Mapping[Slot, Mapping[Digest, Digest]] = field(default_factory=dict)
    own: Mapping[Slot, Digest] = field(default_factory=dict)
    votes: Mapping[Slot, Votes[Choice]] = field(default_factory=dict)
    certificate: ModelCertificate | None = None
    unsigned: int = 0
    summed: Mapping[Slot, MasksSummed] = field(default_factory=dict)
    pieces: Mapping[Slot, tuple[Digest, ...]] = field(default_factory=dict)


class Wait(Enum):
    """The purpose of a timer in the rounds, other than those of ballots and downloads.

    Each value says what is awaited.
    """

    START = "members that have not started"
    LOADING = "members that still load their model"
    LOADING_NOTICE = "the time to name those members"
    GRACE = "slow members"
    PATIENCE = "slow members that have a budget left"
    OWN_UPDATE = "its own update"
    HEAD_START = "its own update, which needs long to reach the others"
    FIRST_ECHOES = "the first updates, to echo them together"
    LATER_ECHOES = "further updates, to echo them together"
    UNDECIDED = "the time to tell the decision to peers that have not moved on"
    DECISION = "a decision that others have passed"
    QUORUM = "peers, after its removal"
    HANDOVER = "the last holders of the state that goes to the next network"
    DISPUTE_NOTICE = "the time to name the members that have another state"
    DISPUTE = "members whose states may show which of the differing ones is right"
    GATE = "updates that meet the member's own conditions"
    UPDATE_BUDGET = "the time to serve another update"
    STATE_BUDGET = "the time to serve another state"


_WITHIN_A_ROUND = frozenset({Wait.GRACE, Wait.PATIENCE, Wait.OWN_UPDATE, Wait.FIRST_ECHOES, Wait.LATER_ECHOES})


@dataclass(frozen=True, slots=True)
class DownloadTimer:
    """A timer that makes a member check whether the peers that it asked for an update or a state are too slow.

    `number` tells it from earlier timers that are outdated.
    """

    number: int


# The following classes are the inputs.


@dataclass(frozen=True, slots=True)
class RoundTimer:
    """The input that reports the expiry of a timer, which an `After` effect requested in the round `slot`."""

    slot: Slot
    what: Wait | BallotTimer | DownloadTimer

    @property
    def ends_with_round(self) -> bool:
        """Returns whether the timer has no effect in later rounds, so that the caller may then cancel it."""
        return isinstance(self.what, BallotTimer) or self.what in _WITHIN_A_ROUND


@dataclass(frozen=True, slots=True)
class RoundReceived:
    """The input that reports a message of the rounds, received over the authenticated link to `sender`."""

    sender: PeerId
    message: RoundMessage


@dataclass(frozen=True, slots=True)
class StateReady:
    """The input that reports that the worker now holds the common state from which the round `slot` starts.

    Args:
        slot: The round that starts from the state.
        digest: The digest of the state.
        saved: The round of the last checkpoint, from which a restart would begin.
        model: The digest of the model, if the state is the final one.
    """

    slot: Slot
    digest: Digest
    saved: Slot
    model: Digest | None = None


@dataclass(frozen=True, slots=True)
class UpdateKept:
    """The input that reports that an update is stored, and will be durable before anything more is sent.

    `base` is the digest of the state from which the update was computed, or None if the update is invalid. `own` is
    true for the member's own update.
    """

    slot: Slot
    digest: Digest
    base: Digest | None
    own: bool = False


@dataclass(frozen=True, slots=True)
class StateArrived:
    """The input that reports the arrival of a common state that the member requested from a peer.

    The protocol does not read `payload`, the state's content. It only hands it on to the worker.
    """

    slot: Slot
    digest: Digest
    payload: Any = field(default=None, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class Receiving:
    """The input that reports a download's progress: `filled` bytes of a requested update or
    state have come from `peer`.

    The caller reports it about ten times a second while bytes arrive.
    """

    peer: PeerId
    digest: Digest
    filled: int


@dataclass(frozen=True, slots=True)
class PeerMoved:
    """The input that reports that a peer has left for the next network, after a reconfiguration.

    `held` is the round and the digest of the state that the peer took along, if they are known.
    """

    peer: PeerId
    held: tuple[Slot, Digest] | None = None


@dataclass(frozen=True, slots=True)
class Removed:
    """The input that reports that a decided change removes this member. The next network will not talk to it."""


@dataclass(frozen=True, slots=True)
class UpdateChecked:
    """The input that reports the result of a `CheckUpdate` job.

    `sound` is true if the masked update passed the check.
    """

    slot: Slot
    origin: PeerId
    digest: Digest
    sound: bool


@dataclass(frozen=True, slots=True)
class SeedsSealed:
    """The input that reports the result of a `SealSeeds` job: seeds of `origin`'s masks,
    encrypted for the peer `to`.
    """

    to: PeerId
    slot: Slot
    origin: PeerId
    sealed: bytes


@dataclass(frozen=True, slots=True)
class PieceKept:
    """The input that reports that a piece is stored: a sum of masks that the member fetched from a peer."""

    slot: Slot
    digest: Digest


MaskEvent = UpdateChecked | MasksSummed | SeedsSealed | PieceKept

RoundEvent = (
    RoundTimer | RoundReceived | Receiving | StateReady | UpdateKept | StateArrived | PeerMoved | Removed | MaskEvent
)

# The following effects are jobs for the worker, which must do them in their order.


@dataclass(frozen=True, slots=True)
class InspectState:
    """The job that asks the worker which common state it holds. The worker answers with `StateReady`."""


@dataclass(frozen=True, slots=True)
class MakeUpdate:
    """The job that asks the worker to compute and store the member's update for a round. It answers with `UpdateKept`.

    `base` is the digest of the present common state, from which the update starts.
    """

    slot: Slot
    base: Digest


@dataclass(frozen=True, slots=True)
class ApplyChoice:
    """The job that asks the worker to compute the next common state from the stored updates that a round has decided.

    The worker writes a checkpoint if `save` is true, and answers with `StateReady`. In a masked round, `pieces` has the
    digests of the fetched sums of masks. `trains_next` is true if a `MakeUpdate` for a training round will probably
    follow. The worker may then begin that training early, but must be ready for any other job.
    """

    slot: Slot
    choice: Choice
    save: bool
    pieces: tuple[Digest, ...] = field(default=(), compare=False)
    trains_next: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class AdoptState:
    """The job that asks the worker to replace its state by one fetched from a peer, and to save it.

    The worker answers with `StateReady`.
    """

    slot: Slot
    digest: Digest
    payload: Any = field(default=None, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class SendState:
    """The job that asks the worker to send a copy of the present common state to a peer, from byte `offset` on."""

    to: PeerId
    slot: Slot
    digest: Digest
    offset: int


RoundJob = InspectState | MakeUpdate | ApplyChoice | AdoptState | SendState

# The following jobs on masked updates keep their order too. They need no state, and must not wait for the training.


@dataclass(frozen=True, slots=True)
class CheckUpdate:
    """The job that checks a stored masked update before the member echoes it. The answer is `UpdateChecked`.

    The update must be this origin's, hold true seeds of masks for the member, and be no longer than the bound.
    """

    slot: Slot
    origin: PeerId
    digest: Digest


@dataclass(frozen=True, slots=True)
class SumMasks:
    """The job that sums the masks of a round's decided updates, as far as this member may know their seeds.

    The answer is `MasksSummed`.

    Args:
        slot: The round.
        choice: The round's decision, which names the updates.
        seeds: The origin and the encrypted bytes of each `Seeds` message that peers have sent to replace false seeds.
        shares: The shares of the coin of shared noise that the member cannot compute itself, once it has them all.
    """

    slot: Slot
    choice: Choice
    seeds: tuple[tuple[PeerId, bytes], ...]
    shares: tuple[Digest, ...] = ()


@dataclass(frozen=True, slots=True)
class SealSeeds:
    """The job that encrypts, for the peer `to`, those seeds of a stored update's masks that the peer may know.

    The answer is `SeedsSealed`.
    """

    to: PeerId
    slot: Slot
    origin: PeerId
    update: Digest


MaskJob = CheckUpdate | SumMasks | SealSeeds

# The following classes are the other effects.


@dataclass(frozen=True, slots=True)
class SendRound:
    """The effect that asks the caller to send a message of the rounds to the members in `to`.

    Within the protocol, None stands for all peers that are in the message's round. The caller never sees None.
    """

    message: RoundMessage
    to: Members | None = None


@dataclass(frozen=True, slots=True)
class SendUpdate:
    """The effect that asks the caller to send a stored update, or a sum of masks, to a peer from byte `offset` on."""

    to: PeerId
    slot: Slot
    digest: Digest
    offset: int


@dataclass(frozen=True, slots=True)
class After:
    """The effect that asks the caller to give `timer` back as an input after `seconds`."""

    timer: RoundTimer
    seconds: float


@dataclass(frozen=True, slots=True)
class Hurry:
    """The effect that asks the worker to end its local training soon, if it is computing an update (`MakeUpdate`)."""


@dataclass(frozen=True, slots=True)
class Keep:
    """The effect that asks the caller to store a round's votes, or the final model's certificate, durably.

    The record replaces the last one of that round. It must be on disk before any other effect takes place.
    """

    slot: Slot
    record: Votes[Choice] | ModelCertificate


@dataclass(frozen=True, slots=True)
class Forget:
    """The effect that asks the caller to sign nothing more for steps before `step`, and then to delete their records.

    The order matters: a member that could still sign in a round whose votes it has deleted might contradict them.
    """

    step: int


@dataclass(frozen=True, slots=True)
class Notice:
    """The effect that gives the member's owner a warning: a short `event`, its `reason`,
    and the peer concerned, if any.
    """

    event: str
    reason: str
    peer: PeerId | None = None


@dataclass(frozen=True, slots=True)
class Outvoted:
    """The effect that reports a miscalculation: the member replaces its state of this round by one with more votes."""

    slot: Slot


@dataclass(frozen=True, slots=True)
class Tied:
    """The effect that asks the caller to stop the member, because the states differ and nothing shows which is right.

    A restart from the last checkpoint of a confirmed state computes the round again.

    Args:
        slot: The round that starts from the disputed state.
        state: The digest of the member's own state.
        others: The members that have announced another state.
        is_initial: Whether the states are those with which the run begins, so that no round has led to them.
    """

    slot: Slot
    state: Digest
    others: Members
    is_initial: bool


@dataclass(frozen=True, slots=True)
class Blocked:
    """The effect that asks the caller to stop the member, because no set of updates can meet its conditions."""

    cause: str
    remedy: str


@dataclass(frozen=True, slots=True)
class RoundsOver:
    """The effect that announces the end of the member's rounds in this network.

    Either the final model is certified or can get no certificate, or the member leaves after a change of the network.
    """


type RoundAction = RoundJob | MaskJob | SendRound | SendUpdate | Hurry | Keep | Forget | Outvoted | Tied | Blocked
"""The effects of the rounds that a node's core passes on to its runtime unchanged."""

type RoundEffect = RoundAction | After | ReportFault | Notice | RoundsOver
