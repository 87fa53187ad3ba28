"""Runs the sites of a workload in one process, so that hundreds of attacked runs take minutes.

The sites use the node's own weighting, codec, rule, basis and outer step, and the attackers are the built-in ones. Only
the protocol is left out; see `p2pnode.testbed.simulation.lockstep`.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import nn

from benchmarks.quality import training
from benchmarks.quality.attackers import attackers_site
from benchmarks.quality.network import LOCAL_STEPS
from benchmarks.quality.workloads import Workload
from p2pnode.aggregation import aggregate
from p2pnode.config.genesis import RecipeSettings, Training
from p2pnode.config.recipe import Recipe
from p2pnode.config.settings.defaults import SMALL_MODEL
from p2pnode.errors import NonFinite
from p2pnode.node.rounds.certified.rules import pooled_statistics
from p2pnode.node.rounds.first_model import first_model
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.attacks.false_sizes import false_sizes, lie_among, median_sizes
from p2pnode.testbed.simulation.lockstep import Colluders, Proposals, run_in_lockstep
from p2pnode.training.gradient_weighting.observer import Observer
from p2pnode.training.gradient_weighting.weighting import Weighting
from p2pnode.training.parameters.normalisation import load_statistics, norm_layers, running_statistics
from p2pnode.training.parameters.rotation import model_basis
from p2pnode.training.parameters.transfers import Transfers
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.payload import Claim, UpdateFormat


@dataclass(frozen=True, slots=True)
class Habits:
    """How a site differs from one that runs the workload's script in every round.

    Args:
        pace: It takes this share of a round's local steps.
        misses: Whether it sends no update in a round.
        samples: It states this number of samples, where the others state one.
        script: It changes the workload for this site, such as its optimizer.
    """

    pace: float = 1.0
    misses: Callable[[int], bool] = lambda step: False
    samples: int = 1
    script: Callable[[Workload], Workload] = lambda work: work


USUAL = Habits()


class Member:
    """An honest site, with the state that its node would keep."""

    def __init__(self, site: training.Site, weighting: Weighting | None, habits: Habits) -> None:
        self.site, self.weighting, self._residual = site, weighting, torch.zeros_like(site.vector)
        self.habits = habits
        self._observer = observer = Observer(site.weights)
        if weighting is not None:
            self.sizes = np.zeros(weighting.format.nbytes, np.uint8)
            site.optimizer.register_step_pre_hook(lambda optimizer, *_: observer.before_step(optimizer))

    def update(self, step: int, common: torch.Tensor, local_steps: int, form: UpdateFormat) -> Bytes:
        """Takes a round's steps from the common model, and returns the encoded update."""
        site, factors = self.site, None
        site.done, local_steps = step * local_steps, round(self.habits.pace * local_steps)
        site.vector.copy_(common)
        self._observer.accept()
        for _ in range(local_steps):
            site.train(1)
            self._observer.after_step(site.optimizer)
        if self.weighting is not None:
            factors = self.weighting.factors(step, self._observer.read())
            self.weighting.state_sizes(self.sizes, trained=True)
        Transfers().add_difference([site.vector], common, self._residual, step, factors)
        return form.take(self._residual.numpy(), Claim(local_steps, self.habits.samples))


class _Consensus:
    """The honest sites of `consensus`, as `Learners`. Their common model is `vector`.

    Args:
        ascending: the site that all attackers train together, if their attack needs one.
        lie: of the attackers about their gradient sizes. Without one, they state none.
    """

    def __init__(
        self,
        members: Sequence[Member],
        ascending: training.Site | None,
        lie: str | None,
        recipe: Recipe,
        f: int,
        rounds: int,
    ) -> None:
        self.vector, self._members, self._ascending, self._lie = members[0].site.vector.clone(), members, ascending, lie
        agreed = Training(steps=rounds, local_batch=1, momentum=0.9, lr=1.0, average_samples=1)
        self._common = first_model(self.vector.numpy(), recipe, agreed, f)
        self._updates: dict[PeerId, Bytes] = {}

    def propose(self, step: int, attackers: Sequence[PeerId]) -> Proposals:
        form = self._common.format
        present = {PeerId(index): one for index, one in enumerate(self._members) if not one.habits.misses(step)}
        self._updates = {index: one.update(step, self.vector, LOCAL_STEPS, form) for index, one in present.items()}
        honest = {index: torch.tensor(form.decode(each)) for index, each in self._updates.items()}
        own = {index: model - self.vector for index, model in _trained(self._ascending, self.vector, attackers).items()}
        return Proposals(honest, own, centre=self.vector * 0, model=self.vector, gradient_sizes=self._median_sizes)

    def _median_sizes(self) -> torch.Tensor | None:
        if (weighting := self._members[0].weighting) is None:
            return None
        return median_sizes(weighting.format, (self._members[index].sizes for index in self._updates))

    def aggregate(self, step: int, vectors: Mapping[PeerId, torch.Tensor]) -> None:
        common, form, claim = self._common, self._common.format, Claim(LOCAL_STEPS, USUAL.samples)
        false = {index: form.encode(one.numpy(), claim) for index, one in vectors.items() if index not in self._updates}
        updates = self._updates | false
        common.advance(step, {index: each for index, each in updates.items() if form.is_valid(each)})
        if self._members[0].weighting is not None:
            prior = common.prior([form.claim(each) for each in updates.values()])
            _exchange_sizes(self._members, dict(zip(updates, prior.tolist(), strict=True)), self._lie)


class _Averaging:
    """The honest sites of `trimmed` or `dsgd`, as `Learners`. All gather the same n models, and get one `vector`."""

    def __init__(self, sites: Sequence[training.Site], ascending: training.Site | None, recipe: Recipe, f: int) -> None:
        self.vector, self._sites, self._ascending, self._f = sites[0].vector.clone(), sites, ascending, f
        (self._exchange,) = recipe.exchanges
        self._basis = model_basis(sites[0].model, sites[0].weights, recipe)

    def propose(self, step: int, attackers: Sequence[PeerId]) -> Proposals:
        for site in self._sites:
            site.vector.copy_(self.vector)
            site.train(LOCAL_STEPS)
        honest = {PeerId(index): site.vector for index, site in enumerate(self._sites)}
        own = _trained(self._ascending, self.vector, attackers)
        return Proposals(honest, own, self.vector, are_models=True, basis=self._basis)

    def aggregate(self, step: int, vectors: Mapping[PeerId, torch.Tensor]) -> None:
        self.vector = aggregate(self._exchange.rule, [*vectors.values()], f=self._f, basis=self._basis)


def _trained(
    site: training.Site | None, common: torch.Tensor, attackers: Sequence[PeerId]
) -> dict[PeerId, torch.Tensor]:
    """Returns, for each of the attackers, the model of their site after a round that begins at the common one."""
    if not attackers:
        return {}
    assert site is not None, "of the attacks that need a vector of their own, only ascent and aimed run here"
    site.vector.copy_(common)
    site.train(LOCAL_STEPS)
    return dict.fromkeys(attackers, site.vector)


def attacked_score(
    work: Workload,
    seed: int,
    f: int,
    attacks: Sequence[str],
    *,
    weighs: bool,
    recipe: str = "consensus",
    rule: str | None = None,
    first: Habits = USUAL,
) -> float:
    """Returns the score of the `attacked_model`, or NaN if its training diverges."""
    try:
        model = attacked_model(work, seed, f, attacks, weighs=weighs, own={0: first}, recipe=recipe, rule=rule)
    except NonFinite:
        return math.nan
    return work.score(model)


def attacked_model(
    work: Workload,
    seed: int,
    f: int,
    attacks: Sequence[str],
    *,
    weighs: bool,
    own: Mapping[int, Habits],
    recipe: str = "consensus",
    rule: str | None = None,
) -> nn.Module:
    """Returns the model of a network whose last f sites run these attacks.

    Without attacks, all sites are honest. The recipe is `consensus`, `trimmed` or `dsgd`, which tolerates no attacker.
    Only `consensus` has gradient weighting, and honest sites with their `own` habits.

    Raises:
        NonFinite: The training diverges.
    """
    model, n = training.initial_model(work, seed), len(work.parts)
    habits = [own.get(part, USUAL) for part in range(n - f if attacks else n)]
    sites = [training.Site(one.script(work), model, [part], seed) for part, one in enumerate(habits)]
    codec = "float32" if recipe == "consensus" and len(sites[0].vector) <= SMALL_MODEL else None
    settings = RecipeSettings(name=recipe, rule=rule, codec=codec, local_steps=LOCAL_STEPS).for_new_network()
    committee, rounds = Committee(n, 0 if recipe == "dsgd" else f), work.steps // LOCAL_STEPS
    resolved = settings.recipe(committee)
    ascending = attackers_site(work, model, attacks, f, seed)
    network: _Consensus | _Averaging
    if resolved.consensus is None:
        network = _Averaging(sites, ascending, resolved, committee.f)
    else:
        members = [
            Member(site, Weighting(site.weights, PeerId(index), f, rounds) if weighs else None, habits[index])
            for index, site in enumerate(sites)
        ]
        network = _Consensus(members, ascending, lie_among(attacks), resolved, f, rounds)
    colluders = Colluders(attacks, n - len(sites), committee, resolved.exchanges[0].rule, rounds, seed)
    for _ in run_in_lockstep(network, colluders, rounds):
        pass
    sites[0].vector.copy_(network.vector)
    _pool_statistics([site.model for site in sites], committee.f)
    return sites[0].model


def _exchange_sizes(members: Sequence[Member], prior: Mapping[PeerId, float], lie: str | None) -> None:
    """Gives each honest member the statements of all in `prior`. An attacker without a lie states no sizes."""
    honest = np.stack([member.sizes for member in members])
    false = np.zeros_like(honest[0]) if lie is None else false_sizes(lie, honest)
    stated = {index: honest[index] if index < len(honest) else false for index in prior}
    for member in members:
        assert member.weighting is not None
        member.weighting.receive(stated, prior)


def _pool_statistics(models: Sequence[nn.Module], f: int) -> None:
    """Gives the first model the BatchNorm statistics on which the honest sites would agree."""
    layers = [list(norm_layers(model).values()) for model in models]
    if layers[0]:
        pooled = pooled_statistics([running_statistics(each).numpy() for each in layers], f)
        load_statistics(layers[0], torch.from_numpy(pooled))
