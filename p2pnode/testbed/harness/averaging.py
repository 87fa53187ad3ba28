"""`trimmed` and `dsgd` without their protocol. They have the node's own codec, rule, basis and constraints."""

from collections.abc import Mapping, Sequence
from typing import cast

import torch
from torch import Tensor

from p2pnode.arrays.vectors import digest_of
from p2pnode.config.recipe import Recipe
from p2pnode.errors import NonFinite
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.testbed.attacks.aiming.insider import insider_of_steps
from p2pnode.testbed.harness.lockstep import Proposals, seeded_secret
from p2pnode.testbed.harness.sites import Sites, initial_vector
from p2pnode.training.local_step import LocalStep, aggregate_received
from p2pnode.training.stepped_learner import SteppedLearner
from p2pnode.updates.chain import Chain


class _TrainedSite:
    """Takes the place of a node's `SteppedLearner`, for a site that has already trained together with the others."""

    cuts = ()

    def __init__(self, sites: Sites) -> None:
        self.module, self.exchanged = sites.module, sites.exchanged
        self.vector = self.trained = initial_vector(sites)

    def step(self, t: int) -> Tensor:
        return self.trained

    def adopt(self, vector: Tensor) -> None:
        self.vector = vector


class Averaging:
    """A `Network` whose members exchange whole models. All gather the same ones, so one node aggregates for them all.

    Under a codec, the honest sites round their proposals. The attackers see these, and send what they like.
    """

    def __init__(self, sites: Sites, recipe: Recipe, committee: Committee, steps: int, seed: int = 0) -> None:
        assert recipe.exchanges_one_model
        self._sites, self._first, f = sites, _TrainedSite(sites), committee.f
        self._node = LocalStep(cast(SteppedLearner, self._first), recipe, f, steps, _fail, aggregate_received)
        self._node.add_judge([*map(str, committee.members)], seeded_secret(seed, 0))
        colluders = [one for one in committee.members if one not in sites.honest]
        self._insider = insider_of_steps(self._node, committee.n, colluders)
        self.vector, segments = self._first.vector, self._node.basis.segments
        self._chains = {one: Chain(recipe.codec, len(self.vector), segments) for one in sites.honest if recipe.codec}

    def propose(self, step: int, attackers: Sequence[PeerId]) -> Proposals:
        models = self._sites.models(step, dict.fromkeys([*self._sites.honest, *attackers], self.vector))
        own = {member: models.pop(member) for member in attackers}
        self._first.trained = next(iter(models.values()))
        self._node.train(step)  # The node looks for constraints where its own model shows any.
        if self._chains:
            models = {member: self._rounded(step, self._chains[member], model) for member, model in models.items()}
        return Proposals(models, own, self.vector, are_models=True, basis=self._node.basis, insider=self._insider)

    def _rounded(self, step: int, chain: Chain, model: Tensor) -> Tensor:
        chain.note_adopted(step, self.vector.numpy())
        proposal, _ = chain.round(Slot(step), model.numpy().copy())
        chain.note_proposed(Slot(step), digest_of(proposal), proposal)
        return torch.from_numpy(proposal)

    def aggregate(self, step: int, vectors: Mapping[PeerId, Tensor]) -> None:
        outcome, _ = self._node.mix(step, 0, [one.contiguous().numpy() for one in vectors.values()], 0, [*vectors])
        self.vector = torch.from_numpy(self._node.adopt(step, outcome))


def _fail(what: str, step: int, reason: str) -> None:
    """Ends a run that has diverged. Real nodes would each keep their own model."""
    raise NonFinite(reason)
