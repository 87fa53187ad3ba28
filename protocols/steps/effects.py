"""Defines the events that `p2pnode.protocols.steps.sequence.StepProtocol` handles, and the effects that it returns.

A *job* is an effect that asks the caller to compute. The engine of rounds uses some of these events, too.
"""

from dataclasses import dataclass

from p2pnode.protocols.effects import Effect, Evidence, Hello, Message
from p2pnode.protocols.header import Digest, PeerId, Slot


@dataclass(frozen=True, slots=True)
class Started:
    """The event that the node is ready to begin. It occurs once, before all other events."""


@dataclass(frozen=True, slots=True)
class Connected:
    """The event that a link to this peer has opened, for the first time or after a loss."""

    peer: PeerId


@dataclass(frozen=True, slots=True)
class Received:
    """The event that a message of the asynchronous protocols, or a proof of equivocation, has come from `sender`."""

    sender: PeerId
    message: Message | Hello | Evidence


@dataclass(frozen=True, slots=True)
class VectorReceived:
    """The event that the vector with this digest has arrived from a peer, and that all its values are finite."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class VectorInvalid:
    """The event that the vector with this digest has arrived from a peer, but contains NaN or infinity."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class UpdateReady:
    """The event that the node has computed its own vector for this step, and stored it under `digest`.

    It is the result of the job `ComputeUpdate`. With `ran_ahead`, the training began during the last step's exchange.
    """

    step: int
    digest: Digest
    ran_ahead: bool = False


@dataclass(frozen=True, slots=True)
class Aggregated:
    """The event that the node has aggregated the vectors of this slot, and stored the result under `digest`."""

    slot: Slot
    digest: Digest


@dataclass(frozen=True, slots=True)
class ModelReady:
    """The event that the node has taken an optimizer step, and stored the resulting model under `digest`.

    It is the result of the job `ApplyGradient` of the same slot.
    """

    slot: Slot
    digest: Digest


@dataclass(frozen=True, slots=True)
class GradientReady:
    """The event that the node has computed a gradient on its own data, and stored it under `digest`.

    It is the result of the job `ComputeGradient` of the same slot.
    """

    slot: Slot
    digest: Digest


@dataclass(frozen=True, slots=True)
class Stalled:
    """The event that the node has waited very long for a quorum of vectors in its present slot.

    Some members may have skipped that slot, so the protocol may give it up, too.
    """


@dataclass(frozen=True, slots=True)
class Ends:
    """The event that tells an engine to stop before `step`, because the members are changing the network.

    The node takes no part in that step or a later one of the present network.

    Args:
        step: the first step in which the node must take no part.
        decided: True if the end is final, so that the next network begins with `step`. If it is False, the node waits
            before that step for another `Ends`.
    """

    step: int
    decided: bool


@dataclass(frozen=True, slots=True)
class SkipToEnd:
    """The event that tells a lagging node to skip to the last pass of its recipe, which ends the training.

    Its peers have finished, and will leave soon. The class also serves as the timer that triggers this event.
    """


type ComputeEvent = UpdateReady | Aggregated | ModelReady | GradientReady
"""The type of the events that report the result of one of the node's own computations."""

type StepEvent = (
    Started | Connected | Received | VectorReceived | VectorInvalid | Stalled | SkipToEnd | Ends | ComputeEvent
)
"""The type of all events that `StepProtocol` handles."""


# The protocol returns these effects, besides those of `p2pnode.protocols.effects`.


@dataclass(frozen=True, slots=True)
class ComputeUpdate:
    """The job of computing the vector that the node proposes in this step's first exchange, from its model and data.

    The event `UpdateReady` reports the result.
    """

    step: int


@dataclass(frozen=True, slots=True)
class ApplyGradient:
    """The job of taking one optimizer step on the node's model, along a direction that the members have aggregated.

    The event `ModelReady` reports the resulting model.

    Args:
        slot: the slot in which the members agreed on the direction.
        digest: the digest of the direction.
        into: the slot in which the node will propose the resulting model, or None if the next step starts from that
            model.
    """

    slot: Slot
    digest: Digest
    into: Slot | None


@dataclass(frozen=True, slots=True)
class ComputeGradient:
    """The job of computing a gradient on the node's own data, at a model that the members have aggregated.

    The event `GradientReady` reports the result.

    Args:
        slot: the slot in which the members agreed on the model.
        digest: the digest of the model.
        into: the slot in which the node will propose the gradient.
    """

    slot: Slot
    digest: Digest
    into: Slot


@dataclass(frozen=True, slots=True)
class CommitModel:
    """The job of adopting the vector with this digest as the node's model at the end of this step."""

    step: int
    digest: Digest


@dataclass(frozen=True, slots=True)
class PruneVectors:
    """The effect that lets the node drop the vectors of old slots, which the protocol no longer needs.

    Args:
        before: the oldest slot whose vectors from peers must stay.
        own: the oldest slot whose vector from the node itself must stay.
    """

    before: Slot
    own: Slot


@dataclass(frozen=True, slots=True)
class CatchUp:
    """The effect that reports that the node cannot complete its present step, and skips ahead to `step`."""

    step: int


@dataclass(frozen=True, slots=True)
class Finish:
    """The job of ending the training after the last step. The event `ResultReady` reports that the result is saved."""


type NodeEffect = (
    Effect | ComputeUpdate | ApplyGradient | ComputeGradient | CommitModel | PruneVectors | CatchUp | Finish
)
"""The type of all effects that `StepProtocol` returns to its engine."""
