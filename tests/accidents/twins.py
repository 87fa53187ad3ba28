"""Computes the learning rates and the batches of a site that nothing disturbs. Neither depends on its peers."""

import warnings

from p2pnode.config.genesis import Genesis
from p2pnode.training.datasets.partition import batch
from tests.accidents import parts
from tests.accidents.draws import EPOCH
from tests.accidents.networks import cooldown


def rates(draw, steps, length=None):
    """Returns the rates of all groups in each of so many optimizer steps, if the schedule is made for `length` steps.

    The list is shorter if the scheduler refuses to go beyond that length.
    """
    if draw.optimizer is None:
        share = cooldown(draw)
        factors = (min(1.0, (steps - number) / (share * steps)) if share else 1.0 for number in range(steps))
        return [(parts.BUILT_IN_RATE * factor,) for factor in factors]
    optimizer = parts.optimizer_of(draw, parts.Model(draw))
    scheduler, found = parts.scheduler_of(draw, optimizer, length or steps), []
    with warnings.catch_warnings(action="ignore"):  # Torch expects optimizer steps between those of a scheduler.
        for number in range(1, steps + 1):
            found.append(parts.rates_of(optimizer))
            if scheduler is not None and number % parts.every(draw) == 0:
                try:
                    parts.advance(draw, scheduler)
                except ValueError:
                    break
    return found


def batches(trace):
    """Returns the numbers of the samples in each optimizer step of the site."""
    if trace.draw.is_task:
        seed = Genesis.load(trace.home.genesis).seed
        found = [batch(parts.SAMPLES, parts.BATCH, seed, trace.site, number, None) for number in range(trace.planned)]
    else:
        epochs = range(trace.planned // EPOCH + 1)
        found = [rows for epoch in epochs for rows in parts.order(trace.site, epoch).split(parts.BATCH)]
    return [tuple(rows.tolist()) for rows in found]
