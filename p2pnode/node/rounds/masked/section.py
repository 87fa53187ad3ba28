"""The sections of a training round under secure aggregation: a member's masked update, and the sizes of its tensors."""

from collections.abc import Callable

import numpy as np

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector
from p2pnode.defence.common_model import CommonModel
from p2pnode.defence.stages.tensor_norm import TensorNorm
from p2pnode.node.rounds.local_training import LocalTraining
from p2pnode.node.rounds.masked.updates import MaskedUpdates
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.replica_config import SiteOptions
from p2pnode.node.rounds.sections.gradient_sizes import GradientSizesSection
from p2pnode.node.rounds.sections.section import AgreedRound, Arrays, Section
from p2pnode.node.rounds.sections.update import UpdateSection
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.storage.cold_vectors import in_memory
from p2pnode.training.gradient_weighting.tensor_sizes import TensorSizes

_BOUND, _NORM = "bound", "tensor_sizes"
"""The names of the masks' bound and of its norm in a checkpoint."""


class MaskedUpdateSection(UpdateSection):
    """Masks the update, and moves the common model along the sum that `MaskedWork` has opened.

    It keeps no residual, because error feedback would link the sums of two rounds.

    Attributes:
        sizes: the section that chooses the norm of the bound, or None if the network has the Euclidean one.
    """

    def __init__(
        self,
        model: CommonModel,
        training: LocalTraining,
        site: SiteOptions,
        masked: MaskedUpdates,
        sizes: TensorSizes | None,
    ) -> None:
        assert masked.shares_noise == training.shares_noise
        super().__init__(model, masked.nbytes)
        self._training, self._timed, self._masked = training, site.timed, masked
        self.sizes = None if sizes is None else TensorSizesSection(sizes, training)
        if sizes is not None:
            masked.norm = TensorNorm(sizes.tensors)

    def write(self, slot: Slot, hurry: Callable[[], bool], out: Payload) -> None:
        with self._timed():
            update = in_memory(len(self._model.vector))
            claim = self._training.add_update(slot.step, hurry, update)
            if self.sizes is not None:
                self.sizes.measure(update)
            self._masked.take(slot.step, update, claim, out)
            scratch.touched(update)

    def is_valid(self, part: Payload) -> bool:
        return self._masked.is_valid(part)

    def receive(self, agreed: AgreedRound) -> None:
        only_noise = agreed.idle and self._masked.shares_noise
        self.contributions = {} if only_noise else self._masked.advance(agreed.slot.step, self._model)
        if self.sizes is not None:
            stated = agreed.parts(self.sizes)
            self._masked.norm.agree([stated[member] for member in self.contributions], self._masked.member.scheme.f)

    def common_state(self) -> Arrays:
        return super().common_state() | {_BOUND: self._masked.bound.view(np.uint8), _NORM: self._masked.norm.codes}

    def planned(self, plan: Plan) -> Plan:
        return self._masked.planned(plan)

    @property
    def least_summed(self) -> int:
        return self._masked.member.scheme.least_summed

    def stated_samples(self, agreed: AgreedRound) -> None:
        return None

    def kept_of_size(self, me: PeerId, agreed: AgreedRound) -> float | None:
        return self._masked.kept


class TensorSizesSection(Section):
    """Carries one gradient size for each tensor, without a mask. It takes the place of `GradientSizesSection`."""

    name = GradientSizesSection.name

    def __init__(self, sizes: TensorSizes, training: LocalTraining) -> None:
        assert training.learner.private is None, "the noise does not cover the sizes"
        self.lengths = {TRAINING: len(sizes.tensors)}
        self._sizes, self._statement = sizes, np.zeros(len(sizes.tensors), np.uint8)
        training.learner.weigh_by(sizes)

    def measure(self, update: Vector) -> None:
        """Prepares this round's statement, before the update is masked."""
        self._statement = self._sizes.statement(update)

    def write(self, slot: Slot, hurry: Callable[[], bool], out: Payload) -> None:
        out[:] = self._statement

    def receive(self, agreed: AgreedRound) -> None:
        """Does nothing. The update's section reads the statements, after it has used the old norm for this sum."""
