"""Runs the sites of a workload in one process, so that hundreds of attacked runs take minutes.

The sites use the node's own weighting, codec, rule, basis and outer step, and the attackers are the built-in ones. Only
the protocol is left out: every vector that is sent counts, and an attacker sees all honest ones.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import nn

from benchmarks.quality import training
from benchmarks.quality.network import LOCAL_STEPS
from benchmarks.quality.workloads import SGD, Workload, constant
from p2pnode.aggregation import aggregate
from p2pnode.aggregation.basis import Basis
from p2pnode.config.genesis import RecipeSettings, Training
from p2pnode.config.recipe import Recipe
from p2pnode.config.settings.defaults import SMALL_MODEL
from p2pnode.errors import NonFinite
from p2pnode.node.rounds.certified.rules import pooled_statistics
from p2pnode.node.rounds.first_model import first_model
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.testbed.attacks.false_sizes import false_sizes, lie_among
from p2pnode.testbed.attacks.registry import ASCENT, parse
from p2pnode.testbed.attacks.strategies import strategy_of
from p2pnode.testbed.attacks.vector_attacks import AttackContext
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

SGD_RATE = 0.01
"""`ascent=sgd` trains at this rate, which is the default of a task."""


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


class _Attackers:
    """The last `count` members of a network. Each takes turns with the given attacks on vectors.

    Under `ascent`, they train one `site` together, and must run no other attack on vectors. They state gradient sizes
    only as a lie.
    """

    def __init__(
        self,
        attacks: Sequence[str],
        count: int,
        committee: Committee,
        rule: str,
        rounds: int,
        seed: int,
        site: training.Site | None,
    ) -> None:
        self.lie, self._site = lie_among(attacks), site
        self._strategies = [[one for name in attacks if (one := strategy_of(parse(name)))] for _ in range(count)]
        self._committee, self._rule, self._rounds = committee, rule, rounds
        self._generator = torch.Generator().manual_seed(seed)

    def train(self, common: torch.Tensor) -> torch.Tensor | None:
        """Returns the move of their site in a round that begins at this model, or None if they have no site."""
        if self._site is None:
            return None
        self._site.vector.copy_(common)
        self._site.train(LOCAL_STEPS)
        return self._site.vector - common

    def vectors(
        self,
        slot: Slot,
        honest: Mapping[PeerId, torch.Tensor],
        centre: torch.Tensor,
        move: torch.Tensor | None,
        basis: Basis | None = None,
    ) -> list[torch.Tensor]:
        """Returns each attacker's answer to the honest vectors. These are models if they have a `basis`."""
        n, f, own = self._committee.n, self._committee.f, None if move is None else centre + move
        seen = honest if own is None else {PeerId(n - 1): own, **honest}
        rows = torch.stack([*seen.values()])
        known = rows, tuple(seen), slot, n, f, len(self._strategies), self._rule, self._generator, own
        context = AttackContext(
            *known, centre=centre, gathered=n, steps=self._rounds, are_models=basis is not None, basis=basis
        )
        turns = (own[slot.step % len(own)] for own in self._strategies)
        return [one.compute(replace(context, rank=rank)) for rank, one in enumerate(turns)]


class _Consensus:
    """The honest sites of `consensus`. Their common model is `vector`."""

    def __init__(self, members: Sequence[Member], recipe: Recipe, f: int, rounds: int) -> None:
        self.vector, self._members = members[0].site.vector.clone(), members
        agreed = Training(steps=rounds, local_batch=1, momentum=0.9, lr=1.0, average_samples=1)
        self._common = first_model(self.vector.numpy(), recipe, agreed, f)

    def advance(self, step: int, attackers: _Attackers) -> None:
        members, common, form = self._members, self._common, self._common.format
        present = {PeerId(index): one for index, one in enumerate(members) if not one.habits.misses(step)}
        updates = {index: one.update(step, self.vector, LOCAL_STEPS, form) for index, one in present.items()}
        honest = {index: torch.tensor(form.decode(each)) for index, each in updates.items()}
        move = attackers.train(self.vector)
        for index, false in enumerate(attackers.vectors(Slot(step), honest, self.vector * 0, move), len(members)):
            updates[PeerId(index)] = form.encode(false.numpy(), Claim(LOCAL_STEPS, USUAL.samples))
        common.advance(step, {index: each for index, each in updates.items() if form.is_valid(each)})
        if members[0].weighting is not None:
            prior = common.prior([form.claim(each) for each in updates.values()])
            _exchange_sizes(members, dict(zip(updates, prior.tolist(), strict=True)), attackers.lie)


class _Averaging:
    """The honest sites of `trimmed` or `dsgd`. All gather the same n models, so all get the same `vector`."""

    def __init__(self, sites: Sequence[training.Site], recipe: Recipe, f: int) -> None:
        self.vector, self._sites, self._f = sites[0].vector.clone(), sites, f
        (self._exchange,) = recipe.exchanges
        self._basis = model_basis(sites[0].model, sites[0].weights, recipe)

    def advance(self, step: int, attackers: _Attackers) -> None:
        for site in self._sites:
            site.vector.copy_(self.vector)
            site.train(LOCAL_STEPS)
        before, honest = self.vector, {PeerId(index): site.vector for index, site in enumerate(self._sites)}
        move = attackers.train(before)
        for sub_round in range(self._exchange.sub_rounds(step)):
            false = attackers.vectors(Slot(step, 0, sub_round), honest, before, move, self._basis)
            self.vector = aggregate(self._exchange.rule, [*honest.values(), *false], f=self._f, basis=self._basis)
            honest = dict.fromkeys(honest, self.vector)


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
    """Returns the score of a network whose last f sites run these attacks, or NaN if its training diverges.

    Without attacks, all sites are honest. The recipe is `consensus`, `trimmed` or `dsgd`, which tolerates no attacker.
    Only `consensus` has gradient weighting, and an unusual `first` site.
    """
    model, n = training.initial_model(work, seed), len(work.parts)
    habits = [first, *[USUAL] * ((n - f if attacks else n) - 1)]
    sites = [training.Site(own.script(work), model, [part], seed) for part, own in enumerate(habits)]
    codec = "float32" if recipe == "consensus" and len(sites[0].vector) <= SMALL_MODEL else None
    settings = RecipeSettings(name=recipe, rule=rule, codec=codec, local_steps=LOCAL_STEPS).for_new_network()
    committee, rounds = Committee(n, 0 if recipe == "dsgd" else f), work.steps // LOCAL_STEPS
    resolved = settings.recipe(committee)
    network: _Consensus | _Averaging
    if resolved.consensus is None:
        network = _Averaging(sites, resolved, committee.f)
    else:
        members = [
            Member(site, Weighting(site.weights, PeerId(index), f, rounds) if weighs else None, habits[index])
            for index, site in enumerate(sites)
        ]
        network = _Consensus(members, resolved, f, rounds)
    own_site = _ascending_site(work, model, attacks, seed)
    attackers = _Attackers(attacks, n - len(sites), committee, resolved.exchanges[0].rule, rounds, seed, own_site)
    try:
        for step in range(rounds):
            network.advance(step, attackers)
    except NonFinite:
        return math.nan
    sites[0].vector.copy_(network.vector)
    _pool_statistics([site.model for site in sites], committee.f)
    return work.score(sites[0].model)


def _ascending_site(work: Workload, model: nn.Module, attacks: Sequence[str], seed: int) -> training.Site | None:
    """Returns the site with all samples that the attackers train under `ascent`, or None without that attack."""
    for attack in map(parse, attacks):
        if attack.name == ASCENT:
            if attack.parameter == "sgd":
                work = replace(work, optimizer=SGD, lr=SGD_RATE, schedule=constant, clip=None)
            return training.Site(replace(work, parts=[torch.cat(work.parts)]), model, [0], seed)
    return None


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
