"""The default rule of `consensus`. `CommonModel.advance` chooses its inputs, and then takes the outer step."""

from collections.abc import Callable
from functools import cache, partial

import numpy as np

from p2pnode.aggregation.reproducible import Array
from p2pnode.defence.stages.accounts import Accounts
from p2pnode.defence.stages.huber import floored_huber_weights
from p2pnode.defence.stages.last_round import limited_in_last_round
from p2pnode.defence.stages.norms import clipped_again, heading_norm, sizes_norm
from p2pnode.defence.updates import Aggregate, Updates


def sized_huber_mean(updates: Updates, accounts: Accounts) -> Aggregate:
    """Returns the aggregate of a round's updates, and enters them into the accounts, which are the only state."""
    huber = _cached(partial(floored_huber_weights, updates.euclidean.products, updates.f))
    norms = heading_norm(updates, huber(updates.prior)), sizes_norm(updates)

    @_cached
    def robust_weights(prior: Array) -> Array:
        return clipped_again(huber(prior), norms, updates.f, prior)

    factors = accounts.enter(updates, robust_weights)
    mean = updates.mean(robust_weights(updates.prior * factors))
    return limited_in_last_round(mean)


def _cached(weigh: Callable[[Array], Array]) -> Callable[[Array], Array]:
    """Computes the weights once for each prior. While all members weigh alike, each stage asks for the same ones."""
    of_bytes = cache(lambda prior: weigh(np.frombuffer(prior)))
    return lambda prior: of_bytes(prior.tobytes())
