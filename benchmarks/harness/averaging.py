"""`trimmed` and `dsgd` without their protocol. They have the node's own codec, rule, basis and constraints."""

from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import cast

import torch
from torch import Tensor

from p2pnode.arrays.vectors import digest_of
from p2pnode.config.recipe import Recipe
from p2pnode.errors import NonFinite
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.testbed.attacks.aiming.insider import insider_of_steps
from p2pnode.testbed.attacks.byzantine_node import CHANCE
from p2pnode.testbed.attacks.vector_attacks import shapes_of_models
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
    """A `Network` whose members exchange whole models. If all gather the same ones, one node aggregates for them all.

    Under a codec, the honest sites round their proposals. The attackers see these, and send what they like.

    Args:
        receives: whether an honest member gathers the attackers' vectors in a step. With this, each honest member has
            its own model and its own judge, and the attackers aim at those of the first. A step has one sub-round, also
            where nodes would take more to come closer.

    Attributes:
        nodes: the honest members that aggregate.
    """

    def __init__(
        self,
        sites: Sites,
        recipe: Recipe,
        committee: Committee,
        steps: int,
        seed: int = 0,
        receives: Callable[[int, PeerId], bool] | None = None,
    ) -> None:
        assert recipe.exchanges_one_model
        self._sites, self._receives, self._first = sites, receives, sites.honest[0]
        self._learners = {one: _TrainedSite(sites) for one in (sites.honest if receives else [self._first])}
        self.nodes = {
            one: LocalStep(cast(SteppedLearner, learner), recipe, committee.f, steps, _fail, aggregate_received)
            for one, learner in self._learners.items()
        }
        for one, node in self.nodes.items():
            node.add_judge([*map(str, committee.members)], one, seeded_secret(seed, one))
        colluders = [one for one in committee.members if one not in sites.honest]
        self._insider = insider_of_steps(self.nodes[self._first], committee.n, colluders)
        self._basis, self._shapes = self.nodes[self._first].basis, shapes_of_models(sites.exchanged, recipe)
        length, segments = len(self.vector), self._basis.segments
        self._chains = {one: Chain(recipe.codec, length, segments) for one in sites.honest if recipe.codec}

    @property
    def vector(self) -> Tensor:
        """The model of the first honest member."""
        return self._model_of(self._first)

    def propose(self, step: int, attackers: Sequence[PeerId]) -> Proposals:
        models = self._sites.models(step, {one: self._model_of(one) for one in (*self._sites.honest, *attackers)})
        own = {member: models.pop(member) for member in attackers}
        for member, node in self.nodes.items():
            self._learners[member].trained = models.get(member, next(iter(models.values())))
            node.train(step)  # The node looks for constraints where its own model shows any.
        if self._chains:
            models = {member: self._rounded(step, member, model) for member, model in models.items()}
        return Proposals(
            models, own, self.vector, are_models=True, basis=self._basis, shapes=self._shapes, insider=self._insider
        )

    def aggregate(self, step: int, vectors: Mapping[PeerId, Tensor]) -> None:
        rows = {member: one.contiguous().numpy() for member, one in vectors.items()}
        for member, node in self.nodes.items():
            gets_all = self._receives is None or self._receives(step, member)
            gathered = [one for one in rows if gets_all or one in self._sites.honest]
            own = gathered.index(member) if member in gathered else 0
            outcome, _ = node.mix(step, 0, [rows[one] for one in gathered], own, gathered)
            node.adopt(step, outcome)

    def _model_of(self, member: PeerId) -> Tensor:
        return self._learners.get(member, self._learners[self._first]).vector

    def _rounded(self, step: int, member: PeerId, model: Tensor) -> Tensor:
        chain = self._chains[member]
        chain.note_adopted(step, self._model_of(member).numpy())
        proposal, _ = chain.round(Slot(step), model.numpy().copy())
        chain.note_proposed(Slot(step), digest_of(proposal), proposal)
        return torch.from_numpy(proposal)


def withholding(seed: int) -> Callable[[int, PeerId], bool]:
    """Returns the `receives` of the attack `withhold`. Here, no peer can fetch a withheld vector from another."""
    random = Random(seed)
    return lambda step, member: random.random() < CHANCE


def _fail(what: str, step: int, reason: str) -> None:
    """Ends a run that has diverged. Real nodes would each keep their own model."""
    raise NonFinite(reason)
