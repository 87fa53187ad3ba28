"""The default rule of `consensus`.

`CommonModel.advance` chooses its inputs and caps their growth. It then takes the outer step, and shows the pulls to the
node's `Judge`.
"""

from functools import cache

import numpy as np

from p2pnode.aggregation.huber import floored_huber_weights
from p2pnode.defence.stages.accounts import Accounts, Weigh, evened
from p2pnode.defence.stages.last_round import limited_in_last_round
from p2pnode.defence.stages.norms import clipped_again, heading_norm, sizes_norm
from p2pnode.defence.updates import Aggregate, Pulls, Updates


def judged_huber_mean(updates: Updates, accounts: Accounts) -> Aggregate:
    """Returns the aggregate of a round's updates, and enters them into the accounts."""
    weigh = _robust_weights(updates)
    factors = accounts.enter(updates, weigh)
    prior = evened(updates.prior, factors, updates.f)
    weights = weigh(prior, factors)
    aggregate = limited_in_last_round(updates.mean(weights))
    # A pull is clipped as the rule has clipped it, but not lowered. So a lowered member is judged by what it tries.
    kept = weights / (prior * factors)
    aggregate.pulls = Pulls(updates, weights, kept / kept.max())
    return aggregate


def _robust_weights(updates: Updates) -> Weigh:
    """Returns the weights of the Huber mean in three norms, as a function of the prior and the standings' factors."""
    products, f = updates.euclidean.products, updates.f
    huber = _cached(lambda prior, factors: floored_huber_weights(products, f, prior * factors, factors))
    norms = heading_norm(updates, huber(updates.prior, np.ones(len(products)))), sizes_norm(updates)
    return _cached(lambda prior, factors: clipped_again(huber(prior, factors), norms, f, prior * factors, factors))


def _cached(weigh: Weigh) -> Weigh:
    """Computes the weights once for equal arguments. While nobody is lowered, each stage asks for the same ones."""
    of_bytes = cache(lambda prior, factors: weigh(np.frombuffer(prior), np.frombuffer(factors)))
    return lambda prior, factors: of_bytes(prior.tobytes(), factors.tobytes())
