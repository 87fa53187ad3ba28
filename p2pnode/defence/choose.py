"""Chooses the code for the rule and the revision of a genesis. No other module of the defence reads either of them."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from p2pnode.aggregation.reproducible import Array, PlainPreAggregation, PlainRule
from p2pnode.arrays.vectors import Vector
from p2pnode.config.round_settings import features_of
from p2pnode.defence import consensus, masked
from p2pnode.defence.former import mixing, revisions, rules, weights
from p2pnode.defence.stages import huber, members
from p2pnode.defence.stages.accounts import Accounts
from p2pnode.defence.stages.outer_step import OuterStep
from p2pnode.defence.stages.tensor_norm import TensorNorm
from p2pnode.defence.updates import Aggregate, Updates
from p2pnode.protocols.header import PeerId

_WITH_MEMORY = {
    "sized-huber-mean": (consensus.sized_huber_mean, Accounts),
    "remembering-huber-mean": (rules.remembering_huber_mean, rules.TwoAccounts),
}

_WEIGHTS: dict[str, Callable[[Array, int, Array], Array]] = {
    **dict.fromkeys(_WITH_MEMORY, huber.floored_huber_weights),  # Newton's method runs them without their memory.
    "narrow-huber-mean": weights.narrow_huber_weights,
    "group-huber-mean": weights.group_huber_weights,
    "huber-mean": huber.huber_weights,
    "geometric-median": weights.median_weights,
    "mean": lambda products, f, prior: prior,
}


def new_accounts(rule: PlainRule, length: int, names: Sequence[str]) -> Accounts | None:
    """Returns the memory with which a rule begins, or None if it has none. `Accounts` describes the arguments."""
    if rule.name not in _WITH_MEMORY:
        return None
    _, kind = _WITH_MEMORY[rule.name]
    return kind(length, names)


def apply_rule(rule: PlainRule, updates: Updates, accounts: Accounts | None) -> Aggregate:
    """Aggregates a round by a rule that has passed `p2pnode.config.consensus.require_reproducible`."""
    updates = mixing.mixed(updates, [*map(_mixing, rule.before)])
    if accounts is not None:
        aggregate, _ = _WITH_MEMORY[rule.name]
        return aggregate(updates, accounts)
    if rule.name in _WEIGHTS:
        return updates.mean(_WEIGHTS[rule.name](updates.euclidean.products, updates.f, updates.prior))
    return rules.TrimmedMean(updates, {"trimmed-mean": updates.f, "median": (len(updates.members) - 1) // 2}[rule.name])


def _mixing(step: PlainPreAggregation) -> mixing.Mixing:
    return mixing.nearest_neighbours if step.name == "nnm" else partial(mixing.clipped_lengths, step.radius)


class Stages(NamedTuple):
    """The stages that differ between revisions. The defaults are those of the newest one."""

    counted: Callable[[Mapping[PeerId, bool], int], list[PeerId]] = members.counted
    masked_mean: Callable[[masked.OpenedSum, float, TensorNorm, Vector], Vector] = masked.bounded_mean
    outer_step: type[OuterStep] = OuterStep


def stages_of(revision: int) -> Stages:
    """Returns the stages of a genesis of this revision."""
    features, stages = features_of(revision), Stages()
    if not features.cuts_spikes:
        stages = stages._replace(masked_mean=revisions.mean_with_spikes)
    if not features.limits_outer_step:
        stages = stages._replace(outer_step=revisions.UnlimitedOuterStep)
    if not features.averages_jumps:
        stages = stages._replace(outer_step=revisions.PureNesterovStep)
    if not features.tolerates_abstention:
        stages = stages._replace(counted=revisions.counted_unless_vetoed)
    return stages
