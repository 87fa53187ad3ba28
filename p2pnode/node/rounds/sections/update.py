"""The first section of a training round: a member's change of the model, from which the next common model follows."""

from abc import abstractmethod
from collections.abc import Callable

import numpy as np

from p2pnode.aggregation.gradient_sizes import Codes, Statements
from p2pnode.arrays import scratch
from p2pnode.defence.common_model import CommonModel, Contribution
from p2pnode.node.rounds.local_training import LocalTraining
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.replica_config import SiteOptions
from p2pnode.node.rounds.sections.section import AgreedRound, Arrays, Section
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.updates.feedback import ErrorFeedback

MODEL, OUTER_MOMENTUM, ACCOUNTS, CAP = "model", "outer_momentum", "accounts", "cap"
"""The names of the common model, its momentum, the rule's memory and that of the cap in a checkpoint."""


class UpdateSection(Section):
    """Takes the local steps when it writes, and moves the common model when it receives.

    Attributes:
        contributions: how much each member counted in the last training round.
    """

    name = "update"

    def __init__(self, model: CommonModel, nbytes: int) -> None:
        self.lengths = {TRAINING: nbytes}
        self.contributions: dict[PeerId, Contribution] = {}
        self._model = model

    def common_state(self) -> Arrays:
        state: Arrays = {MODEL: self._model.vector, OUTER_MOMENTUM: self._model.momentum}
        if self._model.accounts is not None:
            state[ACCOUNTS] = self._model.accounts.table.reshape(-1).view(np.uint8)
        if self._model.cap is not None:
            state[CAP] = self._model.cap.table.view(np.uint8)
        return state

    def planned(self, plan: Plan) -> Plan:
        """Returns the plan with what the round protocol must do for such updates."""
        return plan

    @property
    def least_summed(self) -> int | None:
        """Returns the fewest updates that may hide each other in a sum, or None if updates are not hidden."""
        return None

    @abstractmethod
    def stated_samples(self, agreed: AgreedRound) -> dict[int, int] | None:
        """Returns the number of samples that each member states, also one that is left out; None under masks."""

    @abstractmethod
    def kept_of_size(self, me: PeerId, agreed: AgreedRound) -> float | None:
        """Returns the share of its weight by samples that this member has kept in the round, if it can know that.

        The round must be the last one received, and the member must have counted in it.
        """


class PlainUpdateSection(UpdateSection):
    """Sends the update in the clear, and aggregates the members' updates by the network's robust rule.

    It keeps the rounding error of the last update, and adds it to the next one. A restart loses this residual.

    Attributes:
        sizes_in: returns the gradient sizes that a round has. Their own section sets it, if the network sends any.
        opinions_in: the same for the members' opinions of each other's work.
    """

    def __init__(self, model: CommonModel, training: LocalTraining, site: SiteOptions, rounds: int) -> None:
        super().__init__(model, model.format.nbytes)
        self._training, self._timed = training, site.timed
        self._feedback = ErrorFeedback(model.format, rounds, site.allocate(len(model.vector)))
        self.sizes_in: Callable[[AgreedRound], Statements | None] = lambda _: None
        self.opinions_in: Callable[[AgreedRound], dict[PeerId, Codes] | None] = lambda _: None

    def write(self, slot: Slot, hurry: Callable[[], bool], out: Payload) -> None:
        with self._timed():
            claim = self._training.add_update(slot.step, hurry, self._feedback.residual)
            if claim.steps:
                self._feedback.take(slot.step, claim, out)
            else:
                out.fill(0)
            scratch.touched(self._feedback.residual)

    def is_valid(self, part: Payload) -> bool:
        return self._model.format.is_valid(part)

    def receive(self, agreed: AgreedRound) -> None:
        stated, opinions = self.sizes_in(agreed), self.opinions_in(agreed)
        self.contributions = self._model.advance(agreed.slot.step, agreed.parts(self), stated, opinions)

    def forget(self) -> None:
        self._feedback.forget()

    def stated_samples(self, agreed: AgreedRound) -> dict[int, int]:
        return {member: self._model.format.claim(payload).samples for member, payload in agreed.payloads.items()}

    def kept_of_size(self, me: PeerId, agreed: AgreedRound) -> float:
        return self._model.kept_of_size(me, agreed.parts(self))

    def priors_of_trained(self, agreed: AgreedRound) -> dict[PeerId, float]:
        """Returns the weight in a plain mean of each member that has trained, and whose update the round aggregates."""
        claims = {member: self._model.format.claim(update) for member, update in agreed.parts(self).items()}
        members = self._model.counted(claims)
        prior = self._model.prior([claims[one] for one in members]).tolist() if members else []
        return {member: weight for member, weight in zip(members, prior, strict=True) if claims[member].steps}
