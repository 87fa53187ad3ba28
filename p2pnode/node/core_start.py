"""Describes the state from which a node's core starts, or resumes after a restart. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass

from p2pnode.protocols.faults import Equivocation
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.reconfiguration import Memory
from p2pnode.protocols.rounds.effects import Kept
from p2pnode.protocols.rounds.plan import Plan


@dataclass(frozen=True, slots=True)
class RoundsStart:
    """Where a node's rounds start or resume: the arguments of `Rounds`."""

    plan: Plan
    position: Slot
    kept: Kept


@dataclass(frozen=True, slots=True)
class CoreStart:
    """Where a node starts, or resumes after a restart.

    Args:
        member: the node's member index.
        length: elements of a vector.
        retained: past steps that the node still answers.
        first_step: the step to begin with.
        proposed: the node's latest vectors, by slot.
        proofs: proofs of equivocation that it holds, by the accused.
        grace_s: seconds that it stays after its last step, for peers that still need it.
        spare_vectors: peers' vectors of finished slots that it keeps in memory.
        own_in_memory: whether its own old vectors are in memory, not on disk.
        ban_s, score_half_life_s, scores, now: of `PeerScores`, as they are at the time `now`.
        changes: what the node remembers of the network's change.
        model_step: completed steps of its model; None never resynchronises it.
        rounds: where its rounds begin, if the recipe has any.
        start_wait_s: how long an asynchronous recipe waits for members that have not started.
    """

    member: PeerId
    length: int
    retained: int
    first_step: int
    proposed: Mapping[Slot, Digest]
    proofs: Mapping[PeerId, Equivocation]
    grace_s: float
    spare_vectors: int
    own_in_memory: bool
    ban_s: float
    score_half_life_s: float
    scores: bytes
    now: float
    changes: Memory
    model_step: int | None = None
    rounds: RoundsStart | None = None
    start_wait_s: float = 0.0
