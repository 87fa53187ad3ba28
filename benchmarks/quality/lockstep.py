"""Runs the sites of a workload in one process, so that hundreds of attacked runs take minutes.

The sites use the node's own weighting, codec, rule and outer step, and the attackers are the built-in ones. Only the
protocol is left out: every update that is sent counts, and an attacker sees all honest ones.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import nn

from benchmarks.quality import training
from benchmarks.quality.workloads import Workload
from p2pnode.config.genesis import RecipeSettings, Training
from p2pnode.config.settings.defaults import SMALL_MODEL
from p2pnode.errors import NonFinite
from p2pnode.node.rounds.certified.rules import pooled_statistics
from p2pnode.node.rounds.first_model import first_model
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.testbed.attacks.false_sizes import false_sizes, lie_among
from p2pnode.testbed.attacks.registry import parse
from p2pnode.testbed.attacks.strategies import strategy_of
from p2pnode.testbed.attacks.vector_attacks import AttackContext
from p2pnode.training.gradient_weighting.observer import Observer
from p2pnode.training.gradient_weighting.weighting import Weighting
from p2pnode.training.parameters.normalisation import load_statistics, norm_layers, running_statistics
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


def attacked_score(
    work: Workload,
    seed: int,
    f: int,
    attacks: Sequence[str],
    *,
    weighs: bool,
    rule: str | None = None,
    first: Habits = USUAL,
) -> float:
    """Returns the score of a network whose last f sites run these attacks, or NaN if its training diverges.

    Without attacks, all sites are honest. `first` describes the first site.
    """
    model, n = training.initial_model(work, seed), len(work.parts)
    habits = [first, *[USUAL] * ((n - f if attacks else n) - 1)]
    sites = [training.Site(own.script(work), model, [part], seed) for part, own in enumerate(habits)]
    vector = sites[0].vector.clone()
    settings = RecipeSettings(name="consensus", rule=rule, codec="float32" if len(vector) <= SMALL_MODEL else None)
    recipe = settings.for_new_network().recipe(Committee(n, f))
    rounds = work.steps // recipe.local_steps
    agreed = Training(steps=rounds, local_batch=1, momentum=0.9, lr=1.0, average_samples=1)
    common = first_model(vector.numpy(), recipe, agreed, f)
    members = [
        Member(site, Weighting(site.weights, PeerId(index), f, rounds) if weighs else None, habits[index])
        for index, site in enumerate(sites)
    ]
    strategies = [[one for name in attacks if (one := strategy_of(parse(name)))] for _ in range(n - len(sites))]
    generator, form = torch.Generator().manual_seed(seed), common.format
    for step in range(rounds):
        present = {PeerId(index): one for index, one in enumerate(members) if not one.habits.misses(step)}
        try:
            updates = {index: one.update(step, vector, recipe.local_steps, form) for index, one in present.items()}
        except NonFinite:
            return math.nan
        honest = torch.from_numpy(np.stack([*map(form.decode, updates.values())])) if strategies else vector
        for rank, own in enumerate(strategies):
            known = tuple(present), Slot(step), n, f, f, recipe.exchanges[0].rule, generator
            context = AttackContext(honest, *known, centre=vector * 0, gathered=n, rank=rank, steps=rounds)
            false = own[step % len(own)].compute(context).numpy()
            updates[PeerId(len(sites) + rank)] = form.encode(false, Claim(recipe.local_steps, USUAL.samples))
        common.advance(step, {index: each for index, each in updates.items() if form.is_valid(each)})
        if weighs:
            prior = common.prior([form.claim(each) for each in updates.values()])
            _exchange_sizes(members, dict(zip(updates, prior.tolist(), strict=True)), lie_among(attacks))
    sites[0].vector.copy_(vector)
    _pool_statistics([site.model for site in sites], f)
    return work.score(sites[0].model)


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
