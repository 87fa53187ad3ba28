"""The recipe `consensus` without its protocol. It has the node's own gradient weighting, codec, rule and outer step."""

from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from p2pnode.aggregation.gradient_sizes import Statements
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.defence.stages.fold import Fold
from p2pnode.defence.stages.judge import Judge
from p2pnode.node.rounds.first_model import first_model
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.attacks.aiming.insider import insider_of_rounds
from p2pnode.testbed.attacks.false_sizes import false_sizes, median_sizes
from p2pnode.testbed.attacks.line_search import rehearsal
from p2pnode.testbed.harness.lockstep import Proposals, seeded_secret
from p2pnode.testbed.harness.sites import Sites, Update, initial_vector
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.training.gradient_weighting.weighting import Weighting
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.feedback import ErrorFeedback
from p2pnode.updates.payload import Claim


class Consensus:
    """A `Network` whose members send their updates in the clear. It weighs those of sites that have gradient sizes.

    Args:
        lie: of the attackers about their gradient sizes. They always lie in their opinions.
        seed: chooses the secrets of the honest judges.
        attackers_are_nodes: whether an attacker that trains first weighs and rounds its update, and states its true
            sizes unless it lies, as a Byzantine node does. Otherwise it attacks with its exact update, and states none.
    """

    def __init__(
        self,
        sites: Sites,
        recipe: Recipe,
        training: Training,
        committee: Committee,
        lie: str | None,
        *,
        seed: int = 0,
        attackers_are_nodes: bool = False,
    ) -> None:
        self.vector = initial_vector(sites)
        self._shapes = tuple(one.shape for one in sites.exchanged)
        self.common = first_model(self.vector.numpy(), recipe, training, committee.f, shapes=self._shapes)
        self._sites, self._lie, self._false_claim = sites, lie, Claim(recipe.local_steps)
        self._colluders = [one for one in committee.members if one not in sites.honest]
        self._nodes = committee.members if attackers_are_nodes else sites.honest
        self._size_format = SizeFormat(self._shapes)
        self._weightings = [Weighting(sites.exchanged, one, committee.f, training.steps) for one in self._nodes]
        self._sizes = np.zeros((committee.n, self._size_format.nbytes), np.uint8)
        residuals = (np.zeros(len(self.vector), np.float32) for _ in self._nodes)
        self._feedbacks = [ErrorFeedback(self.common.format, training.steps, one) for one in residuals]
        self._payloads: dict[PeerId, Bytes] = {}
        self._insider = insider_of_rounds(self.common, committee.n, self._colluders)
        self._judges = self._new_judges(committee.n, seed) if self.common.needs_opinions else {}

    def _new_judges(self, members: int, seed: int) -> dict[PeerId, Judge]:
        names = [*map(str, range(members))]
        judges = {one: Judge(Fold(self._shapes, seeded_secret(seed, one)), names, one) for one in self._sites.honest}
        self.common.judges += judges.values()
        return judges

    def propose(self, step: int, attackers: Sequence[PeerId]) -> Proposals:
        updates = self._sites.updates(step, [*self._sites.honest, *attackers], self.vector)
        payloads = {one: self._encoded(step, one, update) for one, update in updates.items() if one in self._nodes}
        honest = {member: torch.from_numpy(self.common.format.decode(one)) for member, one in payloads.items()}
        own = {member: honest.pop(member, updates[member].change) for member in attackers}
        self._payloads = {member: payloads[member] for member in honest}
        if self._insider is not None:
            self._insider.honest_opinions = {member: self._judges[member].opinions() for member in honest}
        return Proposals(
            honest,
            own,
            centre=self.vector * 0,
            model=self.vector,
            gradient_sizes=lambda: median_sizes(self._size_format, self._sizes[list(honest)]),
            shapes=self._shapes,
            aggregator=rehearsal(
                self.common, step, self._payloads, self._colluders, self._false_claim, self._stated, self._insider
            ),
            insider=self._insider,
        )

    def _stated(self) -> Statements | None:
        """Returns the gradient sizes of all members, or None if nobody states any."""
        if self._lie is not None:
            self._sizes[self._colluders] = false_sizes(self._lie, self._sizes[list(self._sites.honest)])
        stated = {PeerId(member): sizes for member, sizes in enumerate(self._sizes)}
        return Statements(self._size_format.parts, stated) if self._sizes.any() else None

    def _encoded(self, step: int, member: PeerId, update: Update) -> Bytes:
        """Weighs an honest update, and encodes it together with the rounding error of the member's last one."""
        weighting, feedback = self._weightings[member], self._feedbacks[member]
        residual, whole = feedback.residual, slice(0, len(self.vector))
        if (factors := weighting.factors(step, update.reading)) is None:
            residual += update.change.numpy()
        else:
            factors.apply(weighed := update.change.clone(), whole)
            residual += weighed.numpy()
            if factors.excess:
                factors.take_back(update.change, whole, torch.from_numpy(residual))
        weighting.state_sizes(self._sizes[member], trained=True)
        return feedback.take(step, update.claim)

    def aggregate(self, step: int, vectors: Mapping[PeerId, Tensor]) -> None:
        form, payloads = self.common.format, self._payloads
        for member, vector in vectors.items():
            if member not in payloads and form.is_valid(false := form.encode(vector.numpy(), self._false_claim)):
                payloads[member] = false
        opinions = {member: self._insider.opinions[member] for member in payloads} if self._insider else None
        self.common.advance(step, payloads, stated := self._stated(), opinions)
        if stated is None:
            return
        prior = self.common.prior([form.claim(one) for one in payloads.values()])
        for weighting in self._weightings:
            weighting.receive(stated.codes, dict(zip(payloads, prior.tolist(), strict=True)))
