"""Trains a workload under attack in `p2pnode.testbed.harness`."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import TypedDict, Unpack

import torch
from torch import Tensor, nn

from benchmarks.harness.averaging import Averaging, withholding
from benchmarks.harness.masked import MaskedConsensus
from benchmarks.quality import training
from benchmarks.quality.attackers import attackers_site
from benchmarks.quality.members import USUAL, Habits, Members
from benchmarks.quality.network import LOCAL_STEPS
from benchmarks.quality.workloads import Workload
from p2pnode.config.consensus import DEFAULT_CODEC
from p2pnode.config.genesis import RecipeSettings, Training
from p2pnode.config.recipe import Recipe
from p2pnode.config.settings.defaults import SMALL_MODEL
from p2pnode.errors import NonFinite
from p2pnode.node.rounds.certified.rules import pooled_statistics
from p2pnode.protocols.committee import Committee
from p2pnode.testbed.attacks.false_sizes import lie_among
from p2pnode.testbed.attacks.registry import WITHHOLD
from p2pnode.testbed.harness.consensus import Consensus
from p2pnode.testbed.harness.lockstep import Colluders, run_in_lockstep
from p2pnode.training.parameters.normalisation import load_statistics, norm_layers, running_statistics

type Watch = Callable[[int, Tensor], None]
"""It gets the optimizer steps that each site has taken, and the exchanged weights, after each round."""


class Settings(TypedDict, total=False):
    """The optional arguments of `resolved_recipe`."""

    recipe: str
    rule: str | None
    masks: bool
    codec: str | None
    local_steps: int


def resolved_recipe(
    work: Workload,
    f: int,
    *,
    recipe: str = "consensus",
    rule: str | None = None,
    masks: bool = False,
    codec: str | None = None,
    local_steps: int = LOCAL_STEPS,
) -> Recipe:
    """Returns the recipe of a run with all its defaults, such as the rule.

    The recipe is `consensus`, `trimmed` or `dsgd`, which tolerates no attacker. Without a `codec`, `trimmed` and small
    models send float32.
    """
    length = sum(one.numel() for one in work.model().parameters() if one.requires_grad)
    if codec is None and recipe == "consensus" and not masks:
        codec = "float32" if length <= SMALL_MODEL else DEFAULT_CODEC
    settings = RecipeSettings(name=recipe, rule=rule, codec=codec, local_steps=local_steps, secure_aggregation=masks)
    return settings.for_new_network().recipe(_committee(work, f, recipe))


def _committee(work: Workload, f: int, recipe: str) -> Committee:
    return Committee(len(work.parts), 0 if recipe == "dsgd" else f)


def attacked_score(
    work: Workload,
    seed: int,
    f: int,
    attacks: Sequence[str],
    *,
    weighs: bool,
    first: Habits = USUAL,
    **settings: Unpack[Settings],
) -> float:
    """Returns the score of the `attacked_model`, or NaN if its training diverges."""
    try:
        return work.score(attacked_model(work, seed, f, attacks, weighs=weighs, own={0: first}, **settings))
    except NonFinite:
        return math.nan


def attacked_model(
    work: Workload,
    seed: int,
    f: int,
    attacks: Sequence[str],
    *,
    weighs: bool,
    own: Mapping[int, Habits],
    watch: Watch | None = None,
    **settings: Unpack[Settings],
) -> nn.Module:
    """Returns the model of a network whose last f sites run these attacks. Without attacks, all sites are honest.

    Honest sites may have their `own` habits. Only `consensus` `weighs` its updates by gradient sizes, and under masks
    that stands for `--tensor-sizes`.

    Raises:
        NonFinite: The training diverges.
    """
    recipe = resolved_recipe(work, f, **settings)
    committee, rounds = _committee(work, f, recipe.name), work.steps // recipe.local_steps
    colluders = Colluders(attacks, f if attacks else 0, committee, recipe.exchanges[0].rule, rounds, seed)
    masks, reads_sizes = bool(recipe.collusion), weighs and recipe.consensus is not None
    members = members_of(
        work, seed, f, attacks, colluders, own, recipe.local_steps, masks=masks, reads_sizes=reads_sizes
    )
    network: Averaging | Consensus | MaskedConsensus
    if recipe.consensus is None:
        network = Averaging(
            members, recipe, committee, rounds, seed, withholding(seed) if WITHHOLD in attacks else None
        )
    else:
        agreed = Training(steps=rounds, local_batch=1, momentum=0.9, lr=1.0, average_samples=1)
        kind = MaskedConsensus if recipe.collusion else Consensus
        network = kind(members, recipe, agreed, committee, lie_among(attacks) if weighs else None)
    for done in run_in_lockstep(network, colluders, rounds):
        if watch:
            watch(done * recipe.local_steps, network.vector)
    nn.utils.vector_to_parameters(network.vector, members.exchanged)
    _pool_statistics([site.model for site in members.sites], committee.f)
    return members.module


def members_of(
    work: Workload,
    seed: int,
    f: int,
    attacks: Sequence[str],
    colluders: Colluders,
    own: Mapping[int, Habits],
    local_steps: int,
    *,
    masks: bool = False,
    reads_sizes: bool = False,
) -> Members:
    """Returns the sites of an `attacked_model`. Under `masks`, the attackers always train an update of their own."""
    model, sites = training.initial_model(work, seed), len(work.parts)
    habits = [own.get(part, USUAL) for part in range(sites - (f if attacks else 0))]
    honest = {training.Site(one.script(work), model, [part], seed): one for part, one in enumerate(habits)}
    attacking = attackers_site(work, model, attacks, f, seed)
    if attacks and f and masks:
        attacking = attacking or training.Site(work, model, [sites - 1], seed)
    always_attacks = masks or all(map(colluders.training, range(len(attacks))))
    return Members(honest, attacking, local_steps, always_attacks=always_attacks, reads_sizes=reads_sizes)


def _pool_statistics(models: Sequence[nn.Module], f: int) -> None:
    """Gives the first model the BatchNorm statistics on which the honest sites would agree."""
    layers = [list(norm_layers(model).values()) for model in models]
    if layers[0]:
        pooled = pooled_statistics([running_statistics(each).numpy() for each in layers], f)
        load_statistics(layers[0], torch.from_numpy(pooled))
