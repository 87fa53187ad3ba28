"""Proposes settings with which a network takes the same gradients in less time, at the same accuracy."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe, build_recipe
from p2pnode.config.recipe_templates import Wire
from p2pnode.errors import ConfigError
from p2pnode.testbed.planning.cost_model import Calibration, Workload, step_seconds
from p2pnode.training.tasks.registry import TASKS

EXCHANGES_MIN = 16
"""Runs that exchanged the model at least so often lost no accuracy."""

LOCAL_STEPS_MAX = 16
"""The most gradients between two exchanges for which the same was seen."""

CIRCLES_FROM = 256
"""Members of a network that may exchange vectors in circles, whose guarantees only hold with high probability."""

FLOAT16_RATE_MIN = 1 / 50
"""The lowest share of a built-in task's learning rate at which float16 was seen to cost no accuracy."""

_NEAR = 1.1
"""Each further change must save more than this, relative to the fastest choice."""


@dataclass(frozen=True, slots=True)
class Proposal:
    """Settings for the same number of gradients.

    Args:
        settings: by their names in the genesis.
        seconds: of the whole run.
        ratio: of these seconds to those of the planned run.
    """

    settings: dict[str, int | str]
    seconds: float
    ratio: float


def propose(network: Workload, training: Training, machine: Calibration, link: float | None) -> Proposal | None:
    """The fewest local steps with which a run is about as fast as with any number that costs no accuracy.

    They save as many bytes as equally many slices of the model, and also messages and the rest of a step. Between
    machines, numbers may also become shorter. Large networks may form circles.

    Args:
        network, training: the planned run.
        machine, link: as in `step_seconds`.

    Returns:
        None if the settings are best as they are, or if they already say how often to exchange the model.
    """
    recipe = network.recipe
    local = recipe.exchanges_one_model and recipe.local_steps == recipe.slices == 1 and not recipe.staleness
    if not local or recipe.consensus is not None or training.privacy is not None:
        return None
    seconds = {one: _run_seconds(network, one, machine, link) for one in _choices(network, training, link)}
    chosen = next(one for one in seconds if seconds[one] <= _NEAR * min(seconds.values()))
    if chosen == recipe:
        return None
    settings: dict[str, int | str] = {} if chosen.name == recipe.name else {"recipe": chosen.name}
    if chosen.local_steps > 1:
        settings |= exchange_after(chosen.local_steps, network.steps, training.lr_decay_every)
    if chosen.wire_dtype != recipe.wire_dtype:
        settings["wire"] = chosen.wire_dtype
    return Proposal(settings, seconds[chosen], seconds[chosen] / seconds[recipe])


def exchange_after(local_steps: int, gradients: int, lr_decay_every: int) -> dict[str, int]:
    """Settings of a run that exchanges models after so many gradients each, instead of after every gradient.

    Args:
        gradients, lr_decay_every: of the run that exchanges after every gradient. This one has as many, rounded up.
    """
    settings = {"local_steps": local_steps, "steps": -(-gradients // local_steps)}
    if lr_decay_every:
        settings["lr_decay_every"] = max(1, lr_decay_every // local_steps)
    return settings


def _choices(network: Workload, training: Training, link: float | None) -> Iterator[Recipe]:
    """The recipe itself, then what changes it more and more. The learning rate is to fall after as many gradients."""
    most = min(LOCAL_STEPS_MAX, network.steps // EXCHANGES_MIN, training.lr_decay_every or LOCAL_STEPS_MAX)
    shorter = link is not None and _survives_float16(training)
    for recipe in (network.recipe, *_circles(network)):
        wires: tuple[Wire, ...] = (
            (recipe.wire_dtype, "float16") if shorter and not recipe.codec else (recipe.wire_dtype,)
        )
        for wire in wires:
            local_steps = 1
            while local_steps == 1 or local_steps <= most:
                yield replace(recipe, wire_dtype=wire, local_steps=local_steps)
                local_steps *= 2


def _survives_float16(training: Training) -> bool:
    """Whether the updates are known to stay large enough. The wire rounds the model, and small updates vanish in it."""
    task = TASKS.get(training.task)
    if task is None or training.clip is not None or training.clip_samples is not None:
        return False
    decay = 1 + (training.steps // training.lr_decay_every if training.lr_decay_every else 0)
    return training.step_size / decay >= FLOAT16_RATE_MIN * task.lr / (1 - task.momentum)


def _circles(network: Workload) -> tuple[Recipe, ...]:
    """Circles, if they can replace the recipe in a network that is large enough and has few Byzantine members."""
    wire = network.recipe.wire_dtype
    whole = replace(network.recipe, codec=None)
    if network.committee.n < CIRCLES_FROM or whole != build_recipe("trimmed", network.committee, wire=wire):
        return ()
    try:
        return (build_recipe("circles", network.committee, wire=wire),)
    except ConfigError:
        return ()


def _run_seconds(network: Workload, recipe: Recipe, machine: Calibration, link: float | None) -> float:
    steps = exchange_after(recipe.local_steps, network.steps, 0)["steps"]
    longer = replace(network, recipe=recipe, steps=steps)
    rule, vectors = network.aggregations[0]
    one_vector = machine.aggregating[rule, vectors] / vectors
    aggregating = {(rule, vectors): vectors * one_vector for rule, vectors in longer.aggregations}
    calibrated = replace(machine, gradient=recipe.local_steps * machine.gradient, aggregating=aggregating)
    return steps * step_seconds(longer, calibrated, link)
