"""Masks a member's updates, and moves the common model along the sum that a round has opened."""

import math
from dataclasses import dataclass, replace

import numpy as np

from p2pnode.arrays.vectors import Vector
from p2pnode.config.genesis import Training
from p2pnode.defence.common_model import CommonModel, Contribution
from p2pnode.defence.masked import bounded_mean
from p2pnode.defence.stages.outer_step import Chunks
from p2pnode.defence.stages.tensor_norm import TensorNorm
from p2pnode.masking.opening import Sum
from p2pnode.masking.scheme import NoisyScheme
from p2pnode.node.rounds.masked.member import MaskingMember
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.rounds.plan import Plan
from p2pnode.protocols.rounds.transfers.retention import with_room_for_masks
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX, Bytes
from p2pnode.updates.payload import Claim

UNKNOWN = Contribution(None, math.nan)
"""Nobody knows how far a masked update was clipped, or how far it is from the others."""


@dataclass(frozen=True)
class Opened:
    """The sum of a round, and the members whose updates are in it."""

    members: tuple[PeerId, ...]
    total: Sum


class MaskedUpdates:
    """Stands between a replica and its `CommonModel`, in place of the codec and the rule.

    Attributes:
        bound: (1,), β. It is part of the common state.
        norm: in which β bounds an update. It is the Euclidean one, unless the members state the sizes of their tensors.
        opened: of the round that is about to be applied; None if too few members trained. `MaskedWork` sets it.
        kept: the share of this member's weighted update that the bound left in the last round; None if it had none.
    """

    shares_noise = False
    """It is true if the members also add the noise of differential privacy together, under their masks."""

    def __init__(self, member: MaskingMember, average_samples: float | None = None) -> None:
        self.member = member
        self.nbytes = member.scheme.nbytes
        self.bound = np.zeros(1, np.float64)
        self.norm = TensorNorm()
        self.opened: Opened | None = None
        self.kept: float | None = None
        self._average_samples = average_samples
        self._weighted_length: tuple[int, float] | None = None
        """The round of this member's last weighted update, and its length."""

    def planned(self, plan: Plan) -> Plan:
        """The plan with masks."""
        scheme = self.member.scheme
        return with_room_for_masks(replace(plan, collusion=scheme.t, piece_bytes=scheme.piece_bytes), scheme.n)

    def is_valid(self, update: Bytes) -> bool:
        return self.member.is_well_formed(update)

    def take(self, step: int, update: Vector, claim: Claim, out: Bytes | None = None) -> Bytes:
        """Mask an update, and set it to zero. What clipping removed is dropped: it would link the sums of two rounds.

        The weight applies before the rounding, so the integers of all members have one unit. The claim is not sent.
        """
        np.clip(update, -MAGNITUDE_MAX, MAGNITUDE_MAX, out=update)
        self.norm.multiply(update)
        if not claim.steps:
            update.fill(0)
        elif self._average_samples is not None and claim.samples:
            update *= np.float32(claim.samples / self._average_samples)
            self._weighted_length = step, math.sqrt(np.einsum("i,i", update, update, dtype=np.float64))
        payload = self.member.masked(step, update, float(self.bound[0]), out)
        update.fill(0)
        return payload

    def advance(self, step: int, model: CommonModel) -> dict[PeerId, Contribution]:
        """Take the outer step along the opened sum, if there is one. Returns the members that counted."""
        if (opened := self.opened) is None:
            return {}
        voted = opened.total.usual_length(bound := float(self.bound[0]))
        self.kept = self._kept_in(step, voted)
        mean = bounded_mean(opened.total, bound, self.norm, model.vector)
        usual_length = model.capped(step, mean, voted)
        model.move(step, Chunks(mean), usual_length)
        self.bound[0] = opened.total.next_bound(voted)
        return dict.fromkeys(opened.members, UNKNOWN)

    def _kept_in(self, step: int, voted: float) -> float | None:
        """Returns the factor by which `rounded` and `Sum.mean` together scale this member's update."""
        if self._weighted_length is None or self._weighted_length[0] != step or not self._weighted_length[1]:
            return None
        bound = float(self.bound[0])
        return max(bound, voted) / max(bound, self._weighted_length[1])


class NoisyUpdates(MaskedUpdates):
    """With shared noise, an update is a `Trainer.descent`, and the members apply the learning rate. β is constant."""

    shares_noise = True

    def __init__(self, member: MaskingMember, training: Training) -> None:
        assert isinstance(member.scheme, NoisyScheme)
        assert training.clip_samples is not None
        super().__init__(member)
        self.bound[0] = member.scheme.terms.reach
        self._training, self._sample = training, member.scheme.shares.sample
        self._of_a_sample = training.clip_samples / training.local_batch

    def advance(self, step: int, model: CommonModel) -> dict[PeerId, Contribution]:
        opened = self.opened
        assert opened is not None, "every decision has a sum"
        rate = self._training.step_size_at(step, 1, self._training.steps) * self._of_a_sample
        factor = rate / (self._sample * opened.total.count)
        model.move(step, Chunks(opened.total.times(factor)), rate * float(self.bound[0]))
        return dict.fromkeys(opened.members, UNKNOWN)


def masked_updates(member: MaskingMember, training: Training) -> MaskedUpdates:
    if isinstance(member.scheme, NoisyScheme):
        return NoisyUpdates(member, training)
    return MaskedUpdates(member, training.average_samples)
