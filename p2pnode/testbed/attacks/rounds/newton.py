"""False updates in a network that fits by Newton's method. The vector of an attack is a `ModelFit.statement`."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Self

import numpy as np

from p2pnode.arrays.vectors import Vector
from p2pnode.node.rounds.newton.masked import MaskedNewtonSection
from p2pnode.node.rounds.newton.plain import PlainNewtonSection
from p2pnode.node.rounds.newton.run import NewtonRun
from p2pnode.node.rounds.newton.study import StudySection
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.sections.update import UpdateSection
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra
from p2pnode.testbed.attacks.false_findings import FalseFindings
from p2pnode.testbed.attacks.false_matrices import VETO, false_matrix, vetoed
from p2pnode.testbed.attacks.registry import FALSE_FINDINGS, FALSE_MATRICES, parse
from p2pnode.testbed.attacks.rounds.masks import OWN, FalseMaskedUpdates
from p2pnode.testbed.attacks.rounds.sections import learning_replica, newton_run, section_of
from p2pnode.testbed.attacks.rounds.updates import FalseUpdates
from p2pnode.testbed.attacks.strategies import AttackStrategy
from p2pnode.updates.payload import UpdateFormat


@dataclass(frozen=True)
class Lies:
    """The parameters of a node's `false-matrices` and `false-findings`. Each is None without that attack."""

    matrices: str | None = None
    findings: float | None = None

    @classmethod
    def among(cls, attacks: Iterable[str]) -> Self:
        given = {attack.name: attack.parameter for attack in map(parse, attacks)}
        matrices, findings = given.get(FALSE_MATRICES), given.get(FALSE_FINDINGS)
        return cls(None if matrices is None else str(matrices), None if findings is None else float(findings))


class NewtonUpdates(FalseUpdates):
    """Holds what the attacks with and without masks share. The caller sets the `lies` before the first round."""

    lies = Lies()

    @cached_property
    def _run(self) -> NewtonRun:
        run = newton_run(self._work.replica)
        assert run is not None
        return run

    @cached_property
    def _section(self) -> UpdateSection:
        replica = learning_replica(self._work.replica)
        assert replica is not None
        return replica.update


class FalseNewtonUpdates(NewtonUpdates):
    """An attacker without an update of its own copies an honest peer's matrix, so that its vector counts in full."""

    _section: PlainNewtonSection

    def wants_peers(self, slot: Slot) -> bool:
        return super().wants_peers(slot) or (slot.exchange == TRAINING and self.lies != Lies())

    def completed(self, slot: Slot, update: Payload, own: Digest | None = None) -> Payload:
        payload = super().completed(slot, update, own)
        if slot.exchange != TRAINING or len(update) != self._format.nbytes or not (digests := self.honest()):
            return payload
        honest = [self._whole(slot, digest) for digest in digests.values()]
        if own is None:
            self._triangle_in(payload)[:] = self._triangle_in(honest[0])
        if self.lies.matrices == VETO:
            statement = vetoed(self._run.fit, self._statement_in(payload)).astype(np.float32)
            self._format.encode(statement, self._format.claim(update), payload[: len(update)])
        elif self.lies.matrices is not None:
            summed = np.sum([self._statement_in(one) for one in honest], axis=0)
            matrix = false_matrix(self.lies.matrices, self._run.fit, summed, self._section.ceiling)
            self._triangle_in(payload)[:] = algebra.triangle(matrix)
        if self._findings is not None:
            own_part, *parts = (
                section_of(self._work.replica, StudySection.name, slot, one) for one in (payload, *honest)
            )
            own_part[:] = self._findings.answer(parts)
        return payload

    def _statement_in(self, payload: Payload) -> Numbers:
        return self._format.decode(payload[: self._format.nbytes]).astype(np.float64)

    def _triangle_in(self, payload: Payload) -> Numbers:
        return self._section.triangle_in(payload[: self._section.lengths[TRAINING]])

    @cached_property
    def _findings(self) -> FalseFindings | None:
        """The runs of a set that leave a site out have no study."""
        if self.lies.findings is None or self._run.study is None:
            return None
        return FalseFindings(self._run.study, self._rounds.party.me, self.lies.findings)

    @property
    def _format(self) -> UpdateFormat:
        return self._section.format


class FalseMaskedNewtonUpdates(NewtonUpdates, FalseMaskedUpdates):
    """Attacks on vectors run in the gradients' turns, and false matrices in the others. Neither fills the padding."""

    _section: MaskedNewtonSection
    _statement: Numbers | None = None
    """The node's last honest statement, which stands for those of its peers."""

    def strategy(self, slot: Slot) -> AttackStrategy | None:
        # Every second round is that of the matrices, which would always skip the same one of two attacks.
        strategy = super().strategy(Slot(slot.step // 2, slot.exchange))
        return strategy or (OWN if slot.exchange == TRAINING and self.lies.matrices else None)

    def compute(self, slot: Slot, updates: dict[PeerId, Digest], lie_about_sizes: str | None = None) -> Payload:
        fit, lie, values = self._run.fit, self.lies.matrices, self._own()
        if not fit.awaits_information:
            self._statement = values.astype(np.float64)
            return super().compute(slot, updates)
        if lie is not None and lie != VETO and self._statement is not None:
            values = self._section.entries_of(false_matrix(lie, fit, self._statement)).astype(np.float32)
        return self._encoded(slot, values, updates)

    def _own(self) -> Vector:
        return super()._own()[: self._entries]

    def _encoded(self, slot: Slot, vector: Vector, updates: dict[PeerId, Digest]) -> Payload:
        if self.lies.matrices == VETO and not self._run.fit.awaits_information:
            vector = vetoed(self._run.fit, vector.astype(np.float64)).astype(np.float32)
        return super()._encoded(slot, np.pad(vector, (0, self._member.scheme.length - self._entries)), updates)

    @property
    def _entries(self) -> int:
        """Returns the number of entries that count in the present round."""
        fit = self._run.fit
        return 1 + (algebra.triangle_size(fit.size) if fit.awaits_information else fit.size)
