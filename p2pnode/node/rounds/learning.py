"""A learner's part in the rounds of `consensus`. Real and simulated nodes both run this code."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import digest_of, digest_of_parts
from p2pnode.defence.stages.judge_state import without_judge
from p2pnode.errors import ShapeMismatch
from p2pnode.node.rounds.first_model import first_model
from p2pnode.node.rounds.local_training import LocalTraining
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.replica_config import ReplicaConfig
from p2pnode.node.rounds.scores.best import BEST_MODEL
from p2pnode.node.rounds.sections.listing import list_sections
from p2pnode.node.rounds.sections.section import AgreedRound, Arrays, Layout
from p2pnode.node.rounds.sections.takeover import TakeoverSection
from p2pnode.node.rounds.sections.update import ACCOUNTS, CAP, MODEL, OUTER_MOMENTUM, PlainUpdateSection, UpdateSection
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.protocols.rounds.transfers.retention import log_room
from p2pnode.storage.checkpoint import Checkpoint
from p2pnode.training.learner import Learner

ROUND = "round"
"""The name in a checkpoint of the next round's kind, followed by the network's hash."""

COPIED = (MODEL, OUTER_MOMENTUM, BEST_MODEL)
"""The large tensors of a checkpoint that `restore` only copies, so they may be mapped."""


def default_log_bytes(parameters: int, state_bytes: int, own_bytes: int, *, trainer: bool) -> int:
    """The `log_room` of a node. The optimizer of a `trainer` makes its state only later, so Adam's is assumed."""
    model_bytes = 4 * parameters
    return log_room(model_bytes, state_bytes, max(own_bytes, 2 * model_bytes) if trainer else own_bytes)


class LearningReplica:
    """The `Replica` of a learner. It takes its sections through each round, and saves and restores their state.

    The sections define what a payload holds and what the common state is; see `p2pnode.node.rounds.sections`.

    Attributes:
        model: the common model θ, with its outer momentum.
        training: takes the local steps.
        sections: the sections in their order; see `list_sections`.
        update: the first section, which carries the updates.
        takeover: the section by which an upgraded network agrees on its state, or None in any other network.
        layout: finds a section's bytes in a payload.
    """

    def __init__(self, learner: Learner, config: ReplicaConfig) -> None:
        terms = config.terms
        self.learner, self.config = learner, config
        shapes = [one.shape for one in learner.exchanged]
        self.model = first_model(learner.vector.numpy(), terms.recipe, terms.training, terms.f, terms.names, shapes)
        self.training = LocalTraining(learner, config, self.model.vector)
        self.sections = list_sections(config, self.model, self.training)
        assert isinstance(self.sections[0], UpdateSection)
        self.update = self.sections[0]
        self.position = Slot(0, min(kind for section in self.sections for kind in section.lengths))
        self.takeover = TakeoverSection([*self._common().values()], self.position) if terms.is_upgrade else None
        if self.takeover is not None:
            self.sections.append(self.takeover)
        self.layout = Layout(self.sections)
        own_bytes = sum(tensor.nbytes for tensor in learner.local_state().values())
        self.is_all_common = not own_bytes
        self.plan = self._plan(own_bytes)
        self.position = self.saved = self.plan.first if terms.is_upgrade else self.position
        self._unsaved = True

    @property
    def awaits_takeover(self) -> bool:
        """Whether the replica holds a state from before an upgrade, on which the members have not agreed yet."""
        return self.plan.takes_over and self.position == self.plan.first

    def _plan(self, own_bytes: int) -> Plan:
        terms, site, learner = self.config.terms, self.config.site, self.learner
        state_bytes, log_bytes = sum(array.nbytes for array in self._common().values()), site.log_bytes
        if log_bytes is None:
            saved = state_bytes + sum(one.nbytes for section in self.sections for one in section.own_state().values())
            log_bytes = default_log_bytes(learner.length, saved, own_bytes, trainer=not learner.scripted)
        plan = Plan(
            first_step=terms.first_step,
            steps=terms.training.steps,
            update_bytes=self.layout.lengths,
            state_bytes=state_bytes,
            patience_s=terms.recipe.patience_s,
            patience_max_s=terms.recipe.patience_max_s,
            log_bytes=log_bytes,
            start_wait_s=site.start_wait_s,
            first_wait_s=site.first_wait_s,
            takes_over=terms.is_upgrade,
        )
        return self.update.planned(plan)

    def _idles(self) -> bool:
        return any(section.stops_training for section in self.sections)

    # A round.

    def is_valid(self, slot: Slot, update: Payload) -> bool:
        return all(one.is_valid(self.layout.part(one.name, slot, update)) for one in self.layout.sections(slot))

    def propose(self, slot: Slot, hurry: Callable[[], bool], out: Payload | None = None) -> Payload:
        assert slot == self.position
        payload = np.empty(self.plan.update_bytes[slot.exchange], np.uint8) if out is None else out
        self.training.idles = self._idles()
        if slot.exchange == TRAINING:
            self.model.measure()
        for section in () if self.awaits_takeover else self.sections:  # That round's step is not the model's.
            section.begin(slot)
        for section in self.layout.sections(slot):
            section.write(slot, hurry, self.layout.part(section.name, slot, payload))
        return payload

    def apply(self, slot: Slot, updates: Mapping[PeerId, Payload], trains_next: bool = False) -> None:
        self.advance(self.agreed(slot, updates))

    def agreed(self, slot: Slot, updates: Mapping[PeerId, Payload]) -> AgreedRound:
        """Returns the payloads of the present round as the sections receive them."""
        return AgreedRound(slot, self.layout, updates, self.effective(slot, updates), self._idles())

    def advance(self, agreed: AgreedRound, may_release: Callable[[], bool] = lambda: False) -> None:
        """Computes the state of the next round, and hands it to the learner.

        `may_release` is called once the learner has the outcome of a training round. If it returns True, the learner
        may begin the next round while the sections settle; see `Learner.release`.
        """
        slot = agreed.slot
        assert slot == self.position
        self.learner.recall()
        self._unsaved = False  # after a failure here, the state is of no round, and must not replace the checkpoint
        sections = self.layout.sections(slot)
        for section in reversed(sections):
            section.receive(agreed)
        # Before the learner's code runs: if that fails, the last checkpoint must still name the right round.
        self.position, self._unsaved = self.plan.after(slot), True
        if slot.exchange == TRAINING:
            self.learner.adopt(common := torch.from_numpy(self.model.vector))
            if not self._idles() and may_release():
                self.learner.release(self.position.step, common)
        for section in sections:
            section.settle(slot)
        if any(section.needs_checkpoint for section in sections):
            self.save()

    def effective(self, slot: Slot, updates: Mapping[PeerId, Payload]) -> Mapping[PeerId, Payload]:
        """The payloads of a round from which the common state follows. They have no byte of a member that is left out.

        In a training round that member counts as an honest one that abstains, also if the round lacks its payload. So
        the rule still gets 2f+1 inputs, of which most are honest, although only n−f−1 other members may have sent any.
        """
        if (left_out := self.config.terms.left_out) is None:
            return updates
        others = {member: update for member, update in updates.items() if member != left_out}
        if slot.exchange != TRAINING:
            return others
        return others | {left_out: np.zeros(self.plan.update_bytes[TRAINING], np.uint8)}

    # The state.

    def state(self) -> Sequence[NDArray[Any]]:
        return [np.zeros(self.plan.state_bytes, np.uint8)] if self.awaits_takeover else list(self._common().values())

    @property
    def state_names(self) -> list[str]:
        """Returns the names that the arrays of `state` have in a checkpoint."""
        return list(self._common())

    def adopt(self, slot: Slot, state: Payload) -> None:
        assert len(state) == self.plan.state_bytes
        self.learner.recall()
        self.model.forget_measure()
        self._unsaved = False  # as in `advance`
        for array in self._common().values():
            scratch.copy(state[: array.nbytes], array.view(np.uint8))
            state = state[array.nbytes :]
        self.position, self._unsaved = slot, True
        for section in self.sections:
            section.forget()
        self.learner.adopt(torch.from_numpy(self.model.vector))
        self._resume()

    def save(self) -> None:
        if not self._unsaved or self.awaits_takeover:
            return
        own = {name: tensor.numpy() for name, tensor in self.learner.local_state().items()}
        own[ROUND] = np.frombuffer(bytes([self.position.exchange]) + self.config.terms.network, np.uint8)
        for section in self.sections:
            own |= section.own_state()
        self.config.site.store(Checkpoint(self.position.step, own | self._common()))
        self.saved, self._unsaved = self.position, False

    def restore(self, checkpoint: Checkpoint) -> None:
        """Continue a new replica from a checkpoint of this network, or of one that it continues.

        Raises:
            ShapeMismatch: if it is another model's.
        """
        self.model.forget_measure()
        tensors = dict(checkpoint.tensors)
        next_round = tensors.pop(ROUND).tobytes()
        if same_network := next_round[1:] == self.config.terms.network:
            self.position, self._unsaved = Slot(checkpoint.step, next_round[0]), False
        elif self.takeover is not None:
            self.takeover.position = self.plan.at(checkpoint.step) if checkpoint.step else self.takeover.position
        elif checkpoint.step:
            self.position = self.plan.at(checkpoint.step)
        self.saved = self.position
        reached = self.takeover.position if self.takeover is not None and self.awaits_takeover else self.position
        for section in self.sections:
            section.restore(tensors, reached, same_network=same_network)
        if (model := tensors[MODEL]).shape != self.model.vector.shape:
            raise ShapeMismatch(f"the checkpoint has {model.size} parameters, the model {self.learner.length}")
        for name, array in self._common().items():
            if same_network or name in tensors:  # Another rule may have kept other arrays.
                scratch.copy(tensors.pop(name), array)
        tensors[MODEL] = self.model.vector
        self.learner.restore({name: torch.from_numpy(array) for name, array in without_judge(tensors).items()})
        if not self.awaits_takeover:
            self._resume()

    def replay(self, rounds: Iterable[Mapping[PeerId, Payload]]) -> None:
        """Applies today's rule to the rounds that were decided after the checkpoint, before the upgrade.

        Their payloads begin with the update, which lacks only its seams. Masked updates cannot be replayed, nor can
        those of a codec whose blocks have changed. The rule's memory then begins anew, so that the state can equal that
        of a member that has not crashed.
        """
        takeover, update = self.takeover, self.update
        assert takeover is not None
        blank = {name: array.copy() for name, array in self._common().items() if name in (ACCOUNTS, CAP)}
        for updates in rounds:
            if (slot := takeover.position).exchange != TRAINING or not isinstance(update, PlainUpdateSection):
                break
            sent = self.effective(slot, updates)
            parts = {one: part for one in sent if (part := self.model.format.with_seams(sent[one])) is not None}
            if len(parts) < len(sent):
                break
            self.model.advance(slot.step, parts)
            self.model.enter_into_judges()
            takeover.position = self.plan.after(slot)
        for name, array in blank.items():
            self._common()[name][:] = array

    def model_digest(self) -> Digest:
        named = [
            digest_of_parts([array.view(np.uint8)]) for name, array in self._common().items() if name != OUTER_MOMENTUM
        ]
        return digest_of(np.frombuffer(b"".join(named), np.uint8))

    def _common(self) -> Arrays:
        return {name: array for one in self.sections for name, array in one.common_state().items() if len(array)}

    def _resume(self) -> None:
        for section in sorted(self.sections, key=lambda one: min(one.lengths)):  # in the order of their first rounds
            section.resume(self.position)
