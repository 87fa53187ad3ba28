"""The first section of a training round under secure aggregation: a member's masked update."""

from collections.abc import Callable

import numpy as np

from p2pnode.arrays import scratch
from p2pnode.node.rounds.local_training import LocalTraining
from p2pnode.node.rounds.masked.updates import MaskedUpdates
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.replica_config import SiteOptions
from p2pnode.node.rounds.sections.section import AgreedRound, Arrays
from p2pnode.node.rounds.sections.update import UpdateSection
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.plan import Plan
from p2pnode.storage.cold_vectors import in_memory
from p2pnode.updates.common_model import CommonModel

_BOUND = "bound"
"""The name of the masks' bound in a checkpoint."""


class MaskedUpdateSection(UpdateSection):
    """Masks the update, and moves the common model along the sum that `MaskedWork` has opened.

    It keeps no residual, because error feedback would link the sums of two rounds.
    """

    def __init__(self, model: CommonModel, training: LocalTraining, site: SiteOptions, masked: MaskedUpdates) -> None:
        assert masked.shares_noise == training.shares_noise
        super().__init__(model, masked.nbytes)
        self._training, self._timed, self._masked = training, site.timed, masked

    def write(self, slot: Slot, hurry: Callable[[], bool], out: Payload) -> None:
        with self._timed():
            update = in_memory(len(self._model.vector))
            self._masked.take(slot.step, update, self._training.add_update(slot.step, hurry, update), out)
            scratch.touched(update)

    def is_valid(self, part: Payload) -> bool:
        return self._masked.is_valid(part)

    def receive(self, agreed: AgreedRound) -> None:
        only_noise = agreed.idle and self._masked.shares_noise
        self.contributions = {} if only_noise else self._masked.advance(agreed.slot.step, self._model)

    def common_state(self) -> Arrays:
        return super().common_state() | {_BOUND: self._masked.bound.view(np.uint8)}

    def planned(self, plan: Plan) -> Plan:
        return self._masked.planned(plan)

    @property
    def least_summed(self) -> int:
        return self._masked.member.scheme.least_summed

    def stated_samples(self, agreed: AgreedRound) -> None:
        return None

    def kept_of_size(self, me: PeerId, agreed: AgreedRound) -> float | None:
        return self._masked.kept
