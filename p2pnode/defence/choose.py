"""Chooses the code for the rule of a genesis. No other module of the defence reads its name.

Other rules than the default are imported on use, so a node with the defaults never loads them.
"""

from collections.abc import Sequence
from functools import partial

from p2pnode.aggregation import huber
from p2pnode.aggregation.reproducible import PlainRule
from p2pnode.config.round_settings import Consensus
from p2pnode.defence.consensus import judged_huber_mean
from p2pnode.defence.stages.accounts import Accounts
from p2pnode.defence.stages.growth import GrowthCap
from p2pnode.defence.updates import Aggregate, Updates

_DEFAULT = "judged-huber-mean"


def new_accounts(rule: PlainRule, names: Sequence[str]) -> Accounts | None:
    """Returns the record with which a rule begins, or None if it lowers nobody. `Accounts` describes the names."""
    return Accounts(names) if rule.name == _DEFAULT else None


def new_cap(rule: PlainRule, settings: Consensus) -> GrowthCap | None:
    """Returns the cap with which a network begins, or None if it has none. Shared noise has a constant bound."""
    is_masked = settings.collusion and not settings.shared_noise
    return GrowthCap() if is_masked or rule.name == _DEFAULT else None


def judges_work(rule: PlainRule, f: int) -> bool:
    """Returns whether the rule needs the members' opinions of each other's work."""
    return rule.name == _DEFAULT and f > 0


def apply_rule(rule: PlainRule, updates: Updates, accounts: Accounts | None) -> Aggregate:
    """Aggregates a round by a rule that has passed `p2pnode.config.consensus.require_reproducible`."""
    if rule.before:
        from p2pnode.defence.pre_aggregation import clipped_lengths, mixed, nearest_neighbours

        steps = [nearest_neighbours if name == "nnm" else partial(clipped_lengths, at) for name, at in rule.before]
        updates = mixed(updates, steps)
    if rule.name == _DEFAULT and accounts is not None:
        return judged_huber_mean(updates, accounts)
    if rule.name in ("trimmed-mean", "median"):
        from p2pnode.defence.coordinate_rules import TrimmedMean

        return TrimmedMean(updates, (len(updates.members) - 1) // 2 if rule.name == "median" else updates.f)
    if rule.name == "mean":
        return updates.mean(updates.prior)
    weigh = {
        _DEFAULT: huber.floored_huber_weights,  # Newton's method runs it without its memory.
        "huber-mean": huber.huber_weights,
        "geometric-median": huber.median_weights,
    }[rule.name]
    return updates.mean(weigh(updates.euclidean.products, updates.f, updates.prior))
