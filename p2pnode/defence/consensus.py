"""The default rule of `consensus`.

`CommonModel.advance` chooses its inputs and caps their growth. It then takes the outer step, and shows the pulls to the
node's `Judge`.
"""

from p2pnode.aggregation.huber import floored_huber_weights
from p2pnode.defence.stages.accounts import Accounts, lowered_prior
from p2pnode.defence.stages.sizes_norm import clipped_by_sizes
from p2pnode.defence.stages.support import limited_at_the_ends
from p2pnode.defence.updates import Aggregate, Pulls, Updates


def judged_huber_mean(updates: Updates, accounts: Accounts) -> Aggregate:
    """Returns the aggregate of a round's updates, and records in the accounts who was lowered."""
    prior = lowered_prior(updates.prior, updates.verdicts, updates.f)
    factors = prior / updates.prior
    accounts.enter(updates.members, factors / factors.max(), updates.verdicts)
    weights = floored_huber_weights(updates.euclidean.products, updates.f, prior)
    if updates.f and updates.sized is not None:
        weights = clipped_by_sizes(weights, updates.sized, updates.f, prior)
    aggregate = limited_at_the_ends(updates.mean(weights))
    # A pull is clipped as the rule has clipped it, but not lowered. So a lowered member is judged by what it tries.
    kept = weights / prior
    aggregate.pulls = Pulls(updates, weights, kept / kept.max())
    return aggregate
