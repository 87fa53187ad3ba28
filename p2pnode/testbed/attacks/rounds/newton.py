"""False updates in a network that fits by Newton's method. The vector of an attack is a `ModelFit.statement`."""

from functools import cached_property

import numpy as np

from p2pnode.arrays.vectors import Vector
from p2pnode.node.rounds.newton.plain import PlainNewtonSection
from p2pnode.node.rounds.replica import Payload
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra
from p2pnode.sitedata.tables.regression.model_fit import ModelFit
from p2pnode.testbed.attacks.rounds.masks import FalseMaskedUpdates
from p2pnode.testbed.attacks.rounds.sections import learning_replica, newton_run
from p2pnode.testbed.attacks.rounds.updates import FalseUpdates
from p2pnode.testbed.attacks.strategies import AttackStrategy
from p2pnode.updates.payload import UpdateFormat


class FalseNewtonUpdates(FalseUpdates):
    """An attacker without an update of its own copies an honest peer's matrix, so that its vector counts in full."""

    def completed(self, slot: Slot, update: Payload, own: Digest | None = None) -> Payload:
        payload = super().completed(slot, update, own)
        if slot.exchange == TRAINING and own is None and (honest := self.honest()):
            self._triangle_in(payload)[:] = self._triangle_in(self._whole(slot, honest[min(honest)]))
        return payload

    def _triangle_in(self, payload: Payload) -> Numbers:
        return self._section.triangle_in(payload[: self._section.lengths[TRAINING]])

    @cached_property
    def _section(self) -> PlainNewtonSection:
        replica = learning_replica(self._work.replica)
        assert replica is not None
        assert isinstance(replica.update, PlainNewtonSection)
        return replica.update

    @property
    def _format(self) -> UpdateFormat:
        return self._section.format


class FalseMaskedNewtonUpdates(FalseMaskedUpdates):
    """Attacks on vectors run in the gradients' turns. They spend none of their length on the padding."""

    def strategy(self, slot: Slot) -> AttackStrategy | None:
        # Every second round is that of the matrices, which would always skip the same one of two attacks.
        return super().strategy(Slot(slot.step // 2, slot.exchange))

    def compute(self, slot: Slot, updates: dict[PeerId, Digest]) -> Payload:
        if self._fit.awaits_information:
            return self._encoded(slot, self._own(), updates)
        return super().compute(slot, updates)

    def _own(self) -> Vector:
        return super()._own()[: self._entries]

    def _encoded(self, slot: Slot, vector: Vector, updates: dict[PeerId, Digest]) -> Payload:
        return super()._encoded(slot, np.pad(vector, (0, self._member.scheme.length - self._entries)), updates)

    @property
    def _entries(self) -> int:
        """Returns the number of entries that count in the present round."""
        return algebra.triangle_size(self._fit.size) if self._fit.awaits_information else self._fit.size + 1

    @cached_property
    def _fit(self) -> ModelFit:
        run = newton_run(self._work.replica)
        assert run is not None
        return run.fit
