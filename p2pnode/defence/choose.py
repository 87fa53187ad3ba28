"""Chooses the code for the rule and the revision of a genesis. No other module of the defence reads either of them.

Other rules than the default and the stages of masks are imported on use, so a node with the defaults never loads them.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from p2pnode.aggregation import huber
from p2pnode.aggregation.reproducible import PlainRule
from p2pnode.arrays.vectors import Vector
from p2pnode.config.round_settings import Consensus, features_of
from p2pnode.defence.consensus import judged_huber_mean
from p2pnode.defence.stages import members
from p2pnode.defence.stages.accounts import Accounts
from p2pnode.defence.stages.growth import GrowthCap
from p2pnode.defence.stages.outer_step import OuterStep
from p2pnode.defence.updates import Aggregate, Updates
from p2pnode.protocols.header import PeerId

if TYPE_CHECKING:
    from p2pnode.defence.masked import OpenedSum
    from p2pnode.defence.stages.tensor_norm import TensorNorm

_DEFAULT = "judged-huber-mean"


def new_accounts(rule: PlainRule, length: int, names: Sequence[str]) -> Accounts | None:
    """Returns the memory with which a rule begins, or None if it has none. `Accounts` describes the arguments."""
    return Accounts(length, names) if rule.name == _DEFAULT else None


def new_cap(rule: PlainRule, settings: Consensus) -> GrowthCap | None:
    """Returns the cap with which a network begins, or None if it has none. Shared noise has a constant bound."""
    is_masked = settings.collusion and not settings.shared_noise
    is_capped = features_of(settings.revision).caps_masked_growth if is_masked else rule.name == _DEFAULT
    return GrowthCap() if is_capped else None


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


class Stages(NamedTuple):
    """The stages of each round that differ between revisions. The defaults are those of the newest one."""

    counted: Callable[[Mapping[PeerId, bool], int], list[PeerId]] = members.counted
    outer_step: type[OuterStep] = OuterStep


def stages_of(revision: int) -> Stages:
    if (features := features_of(revision)).limits_outer_step:
        return Stages()
    from p2pnode.defence.former import revisions

    return Stages(
        members.counted if features.tolerates_abstention else revisions.counted_unless_vetoed,
        revisions.UnlimitedOuterStep if features.averages_jumps else revisions.PureNesterovStep,
    )


def masked_mean_of(revision: int) -> "Callable[[OpenedSum, float, TensorNorm, Vector], Vector]":
    if features_of(revision).cuts_spikes:
        from p2pnode.defence.masked import bounded_mean

        return bounded_mean
    from p2pnode.defence.former.revisions import mean_with_spikes

    return mean_with_spikes
