"""The section in which each member states its sums for the study's estimates."""

from collections.abc import Callable

from p2pnode.node.rounds.local_training import LocalTraining
from p2pnode.node.rounds.newton.run import NewtonRun
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.sections.section import AgreedRound, Section
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.sitedata.tables.regression.study import Study
from p2pnode.updates.kernels import ieee_arithmetic


class StudySection(Section):
    """Carries the `Statements` of a `Study`, whose state `NewtonSection` keeps. It goes on after the model is done.

    Any bytes are valid. So a member whose sums are impossible still counts for the model, and in the other fits.
    """

    name = "study"

    def __init__(self, run: NewtonRun, study: Study, training: LocalTraining, me: PeerId) -> None:
        self.lengths = {TRAINING: study.statements.dtype.itemsize}
        self.study, self._run, self._learner, self._me = study, run, training.learner, me

    def write(self, slot: Slot, hurry: Callable[[], bool], out: Payload) -> None:
        out.fill(0)
        if not self.study.is_done:
            with self._learner.computing:
                self._run.site_study.answer(self.study, self._me, out)

    def receive(self, agreed: AgreedRound) -> None:
        with ieee_arithmetic():
            self.study.receive({int(member): part for member, part in agreed.parts(self).items()})
