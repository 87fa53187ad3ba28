"""Proposes `--overlap` for `consensus`, with enough local steps to hide the exchange of a round."""

import math
from dataclasses import dataclass, replace

from p2pnode.config.genesis import Training
from p2pnode.testbed.planning.cost_model import Calibration, Workload, exchange_seconds, step_seconds
from p2pnode.testbed.planning.proposal import EXCHANGES_MIN, Proposal

ROUND_PER_EXCHANGE = 2
"""A round should train so many times as long as its exchange takes. More overlap costs accuracy."""

_LOCAL_STEPS_MAX = 1000
"""Of a genesis."""

_WORTHWHILE = 0.95


@dataclass(frozen=True, slots=True)
class OverlapAdvice:
    """What overlap can do for the rounds of a network.

    Args:
        planned: whether the network has overlap.
        exchange_seconds: of a round; None if the nodes share one machine, whose cores the exchange needs as well.
        local_steps: that train `ROUND_PER_EXCHANGE` times as long; None likewise.
        enough: whether the network has so many.
    """

    planned: bool
    exchange_seconds: float | None = None
    local_steps: int | None = None
    enough: bool = False


def hiding(network: Workload, machine: Calibration, link: float | None) -> OverlapAdvice | None:
    """None for a recipe without rounds, unless it has overlap."""
    recipe = network.recipe
    if recipe.consensus is None and not recipe.overlap:
        return None
    if link is None:
        return OverlapAdvice(recipe.overlap)
    seconds = exchange_seconds(network, machine, link)
    local_steps = max(2, math.ceil(ROUND_PER_EXCHANGE * seconds * recipe.local_steps / machine.gradient))
    return OverlapAdvice(recipe.overlap, seconds, local_steps, recipe.local_steps >= local_steps)


def propose_overlap(network: Workload, training: Training, machine: Calibration, link: float | None) -> Proposal | None:
    """Settings for as many gradients, and at least `EXCHANGES_MIN` rounds unless the plan has fewer.

    Returns:
        None if they save little, or if the nodes share one machine.
    """
    recipe, needed = network.recipe, hiding(network, machine, link)
    if recipe.consensus is None or needed is None or needed.local_steps is None:
        return None
    gradients, gradient_s = network.steps * recipe.local_steps, machine.gradient / recipe.local_steps
    local_steps = max(recipe.local_steps, min(needed.local_steps, gradients // EXCHANGES_MIN, _LOCAL_STEPS_MAX))
    rounds = math.ceil(gradients / local_steps)
    overlapped = replace(recipe, local_steps=local_steps, overlap=True)
    longer = replace(network, recipe=overlapped, steps=rounds), replace(machine, gradient=local_steps * gradient_s)
    seconds = rounds * step_seconds(*longer, link)
    ratio = seconds / (network.steps * step_seconds(network, machine, link))
    if ratio > _WORTHWHILE:
        return None
    settings: dict[str, int | str] = {"overlap": True}
    if local_steps != recipe.local_steps:
        settings |= {"local_steps": local_steps, "steps": rounds}
        if training.lr_decay_every:
            settings["lr_decay_every"] = max(1, training.lr_decay_every * recipe.local_steps // local_steps)
    return Proposal(settings, seconds, ratio)
