"""The memories of the former rules. Their members state no opinions, so nobody's work is judged."""

import numpy as np

from p2pnode.aggregation.reproducible import Array
from p2pnode.defence.stages.accounts import Accounts
from p2pnode.defence.updates import Updates


class ThreeAccounts(Accounts):
    """Has the sway, the setback and the winning."""

    standing_min = 0.02


class TwoAccounts(ThreeAccounts):
    """Lacks the winning, and its row of the table."""

    rows = Accounts.rows - 1

    def _enter_winning(self, own: Array, updates: Updates, weights: Array, prior: Array) -> Array:
        return np.ones(len(weights))
