"""The memories of the former rules, which have no account of work.

`sized-huber-mean` has a member's *winning* in its place. That is the part of its pull along the outer momentum, in the
norm of the gradient sizes. An honest pull fades when the model follows it, but that of an attacker which raises a loss
does not.
"""

import numpy as np

from p2pnode.aggregation.reproducible import Array, distances_from, total
from p2pnode.defence.stages.accounts import Accounts, excess_of
from p2pnode.defence.updates import Updates

WINNING_DECAY, OWN_WINNING, SHARED_WINNING = 0.8, 0.15, 0.07
"""These mean what the constants of the sway mean."""


class TwoAccounts(Accounts):
    """Has only the sway and the setback."""

    standing_min = 0.02

    def _third_excess(self, own: Array, updates: Updates, weights: Array, prior: Array) -> Array:
        return np.ones(len(weights))


class WinningAccounts(TwoAccounts):
    """Keeps the winning in one more row of the table."""

    causes = "sway", "setback", "winning"
    rows = Accounts.rows + 1

    def _third_excess(self, own: Array, updates: Updates, weights: Array, prior: Array) -> Array:
        # This account never falls below zero, so a member cannot save up for an attack by losing first.
        winning = 0 if updates.sized is None else _winning(*updates.sized, weights, prior)
        own[-1] = np.maximum(WINNING_DECAY * own[-1] + (1 - WINNING_DECAY) * winning, 0)
        return excess_of(own[-1], updates.f, self._chance + OWN_WINNING, SHARED_WINNING)


def _winning(products: Array, momentum: Array, weights: Array, prior: Array) -> Array:
    """Returns the part of each clipped pull along the momentum, less that of the aggregate, as a share of the pull.

    A site with a higher rate or with larger batches leads where the others follow. The aggregate then moves that way
    too, and so excuses it. A pull that is shorter than the median one counts as a share of that.
    """
    kept = weights / prior
    kept /= kept.max()
    pulls = kept * distances_from(products, weights)
    lengths = np.maximum(pulls, np.sort(pulls)[len(pulls) // 2]) * np.sqrt(momentum[-1])
    forward = total(weights * momentum[:-1])
    ahead = np.clip(kept * (momentum[:-1] - forward) - np.maximum(forward, 0), -lengths, lengths)
    shares: Array = np.divide(ahead, lengths, out=np.zeros_like(lengths), where=lengths > 0)
    return shares
