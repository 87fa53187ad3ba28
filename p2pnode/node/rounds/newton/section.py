"""The section that fits the model by Newton's method, as far as it is the same with and without masks."""

import json

import blake3
import numpy as np

from p2pnode.defence.common_model import CommonModel
from p2pnode.node.rounds.local_training import LocalTraining
from p2pnode.node.rounds.newton.run import NewtonRun
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.sections.section import AgreedRound, Arrays
from p2pnode.node.rounds.sections.update import MODEL, UpdateSection
from p2pnode.protocols.header import PeerId, Slot

_FIT, _STUDY, _MEMBERS, _STEPS, _ROUNDS = "newton", "study", "newton_members", "newton_steps", "newton_rounds"
_DEFENCE = "newton_defence_"
"""Names in a checkpoint. The last is a prefix."""


class NewtonSection(UpdateSection):
    """Holds the state of the model's fit and of the study. It stops the training when the model has converged.

    The state outlasts a change of the network. The model is fitted again if the network gets more steps or other
    members. The study is then taken up again, or with other members begins anew.
    """

    def __init__(self, run: NewtonRun, model: CommonModel, training: LocalTraining, nbytes: int) -> None:
        super().__init__(model, nbytes)
        self._run, self._fit, self._training = run, run.fit, training
        members = json.dumps([run.genesis.f, *(member.name for member in run.genesis.members)])
        self._members = np.frombuffer(blake3.blake3(members.encode()).digest(), np.uint8).copy()
        self._steps = np.array([run.genesis.training.steps], "<i8").view(np.uint8)
        self._defence: dict[str, Payload] = {}
        """The state of any defences of single terms, by name. Other members, or another f, begin with an empty one."""

    @property
    def stops_training(self) -> bool:
        return self._fit.has_converged

    def settle(self, slot: Slot) -> None:
        if self._fit.has_converged and not self._run.converged_after[0]:
            self._run.converged_after[0] = slot.step + 1
        self._run.keep(slot.step + 1)

    def common_state(self) -> Arrays:
        return super().common_state() | self._of_newton()

    def restore(self, saved: Arrays, position: Slot, *, same_network: bool) -> None:
        if same_network:
            return
        if _FIT not in saved:  # An upgrade has dropped the method's state.
            if position.step:
                self._fit.restart(saved[MODEL])
            return
        steps, has_others = self._run.genesis.training.steps, not np.array_equal(saved[_MEMBERS], self._members)
        is_longer = int.from_bytes(saved[_STEPS].tobytes(), "little") < steps
        self._fit.state[:], self._run.converged_after[:] = saved[_FIT], saved[_ROUNDS].view("<i8")
        for name in [name for name in saved if name.startswith(_DEFENCE)]:
            earlier = saved.pop(name)
            if not has_others:
                self._defence[name.removeprefix(_DEFENCE)][:] = earlier
        if has_others and self._fit.is_checking:
            self._fit.abandon_check()
        if position.step < steps and (has_others or (is_longer and self._fit.has_converged)):
            self._fit.restart(saved[MODEL])
            self._run.converged_after.fill(0)
        earlier_study = saved.pop(_STUDY, None)
        if (study := self._run.study) is not None:
            if earlier_study is not None and not has_others:
                study.state[:] = earlier_study
            if is_longer:
                study.reopen()
        saved |= self._of_newton()

    def resume(self, position: Slot) -> None:
        self._run.keep(position.step)

    def stated_samples(self, agreed: AgreedRound) -> None:
        return None

    def kept_of_size(self, me: PeerId, agreed: AgreedRound) -> None:
        return None

    def _of_newton(self) -> Arrays:
        run = self._run
        of_network = {_MEMBERS: self._members, _STEPS: self._steps, _ROUNDS: run.converged_after.view(np.uint8)}
        of_study = {} if run.study is None else {_STUDY: run.study.state}
        of_defence = {_DEFENCE + name: state for name, state in self._defence.items()}
        return {_FIT: self._fit.state} | of_network | of_study | of_defence
